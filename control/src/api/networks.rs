//! Lists, creates, changes and deletes networks. The nodes make the devices when a VM needs them.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::State;
use unibody_client::api::{NetworkEdit, NetworkSummary, NewNetwork};
use unibody_client::local_request::LocalRequest;
use unibody_state::{
    AccessCommand, Command, FORMAT_WITH_SAFE_DEFAULTS, NAT_MTU, NetworkKind, NetworkRights, NodeId,
    State as Control, Subnet, TUNNEL_PORT,
};

use super::extract::{JsonBody, Path};
use super::{Api, Done};
use crate::cluster::handle::ask::Reported;
use crate::cluster::handle::networks::{reduced_mtu, summaries};
use crate::cluster::handle::propose::check_format;
use crate::failure::{Failure, bad_request, conflict, find_node, name_of};
use crate::random::random;

/// All networks, with their VMs and the nodes that cannot provide them.
#[utoipa::path(get, path = "/v1/networks", responses((status = 200, body = Vec<NetworkSummary>)))]
pub(super) async fn list_networks(State(api): State<Api>) -> Json<Vec<NetworkSummary>> {
    let (view, _) = api.view().await;
    Json(summaries(&view.state, &api.disk_reports(&view.state).await))
}

fn parse_subnet(text: Option<String>) -> Result<Option<Subnet>, Failure> {
    text.map(|text| text.parse::<Subnet>().map_err(bad_request))
        .transpose()
}

fn by_node(
    state: &Control,
    interfaces: BTreeMap<String, String>,
) -> Result<BTreeMap<NodeId, String>, Failure> {
    let find = |(node, interface): (String, String)| Ok((find_node(state, &node)?, interface));
    interfaces.into_iter().map(find).collect()
}

fn kind_of(state: &Control, reported: &Reported, new: NewNetwork) -> Result<NetworkKind, Failure> {
    let Some(interface) = new.interface else {
        if new.vlan.is_some() || !new.exceptions.is_empty() {
            return Err(bad_request(
                "a VLAN or the interface of a single node needs an interface for all other nodes: name one",
            ));
        }
        let subnet = parse_subnet(new.subnet)?.or_else(|| state.free_subnet(random()));
        return Ok(NetworkKind::Nat {
            subnet: subnet.ok_or_else(|| conflict("no subnet of 10.128.0.0/9 is free: name a subnet"))?,
            port: new.port.unwrap_or(TUNNEL_PORT),
            mtu: new.mtu.or(reduced_mtu(reported)).unwrap_or(NAT_MTU),
        });
    };
    if new.subnet.is_some() || new.port.is_some() || new.mtu.is_some() {
        return Err(bad_request(
            "a network on an interface has no subnet, port or MTU of its own: leave them out, or the interface",
        ));
    }
    let exceptions = by_node(state, new.exceptions)?;
    let vlan = new.vlan;
    Ok(NetworkKind::Bridge {
        interface,
        exceptions,
        vlan,
    })
}

/// Creates a network. Each node that answers first checks that its interface can be bridged.
#[utoipa::path(post, path = "/v1/networks", request_body = NewNetwork, responses((status = 204)))]
pub(super) async fn create_network(State(api): State<Api>, JsonBody(new): JsonBody<NewNetwork>) -> Done {
    let (view, _) = api.view().await;
    let (state, name) = (&view.state, new.name.clone());
    let reported = api.disk_reports(state).await;
    let create = Command::CreateNetwork {
        name: name.clone(),
        kind: kind_of(state, &reported, new)?,
        random: random() as u32,
    };
    propose_checked(&api, state, &reported, &name, create).await
}

/// Proposes a change of a network, if the nodes in `reported` can bridge the interfaces that it would give them.
async fn propose_checked(
    api: &Api,
    state: &Control,
    reported: &Reported,
    name: &str,
    change: Command,
) -> Done {
    // The nodes are asked only about a network that the state accepts.
    let mut after = state.clone();
    after.apply(&change)?;
    for &node in reported.keys() {
        if let Some((interface, vlan)) = after.networks[name].uplink(node) {
            let interface = interface.to_owned();
            let checked = api
                .ask(state, node, LocalRequest::CheckInterface { interface, vlan })
                .await;
            checked
                .map_err(|why| conflict(why.reworded(format!("on node {}: {why}", name_of(state, node)))))?;
        }
    }
    api.propose_no_content(change).await
}

/// Changes the subnet or the MTU of a NAT network in which no VM runs, or interfaces of a bridged network, or whether a network is strict.
#[utoipa::path(post, path = "/v1/networks/{name}/edit", params(("name" = String, Path)), request_body = NetworkEdit, responses((status = 204)))]
pub(super) async fn edit_network(
    State(api): State<Api>,
    Path(name): Path<String>,
    JsonBody(NetworkEdit {
        strict,
        subnet,
        mtu,
        exceptions,
    }): JsonBody<NetworkEdit>,
) -> Done {
    let subnet = parse_subnet(subnet)?;
    if let Some(on) = strict {
        if subnet.is_some() || mtu.is_some() || !exceptions.is_empty() {
            return Err(bad_request(
                "`strict` must be changed separately: leave the other settings out",
            ));
        }
        return api.propose_no_content(Command::SetStrict { name, on }).await;
    }
    if exceptions.is_empty() {
        return api
            .propose_no_content(Command::EditNetwork { name, subnet, mtu })
            .await;
    }
    if subnet.is_some() || mtu.is_some() {
        return Err(bad_request(
            "a network has either interfaces, or a subnet and an MTU: leave one of them out",
        ));
    }
    let (view, _) = api.view().await;
    let interfaces = by_node(&view.state, exceptions)?;
    let mut reported = api.disk_reports(&view.state).await;
    reported.retain(|node, _| interfaces.contains_key(node));
    let change = Command::SetInterfaces {
        name: name.clone(),
        interfaces,
    };
    propose_checked(&api, &view.state, &reported, &name, change).await
}

/// Changes what a NAT network may do beyond the defaults. It applies to running VMs.
#[utoipa::path(post, path = "/v1/networks/{name}/rights", params(("name" = String, Path)), request_body = NetworkRights, responses((status = 204)))]
pub(super) async fn set_network_rights(
    State(api): State<Api>,
    Path(name): Path<String>,
    JsonBody(rights): JsonBody<NetworkRights>,
) -> Done {
    check_format(&api.view().await.0.state, FORMAT_WITH_SAFE_DEFAULTS)?;
    api.propose_no_content(Command::Access(AccessCommand::Network(name, rights)))
        .await
}

/// Deletes a network that no VM uses.
#[utoipa::path(delete, path = "/v1/networks/{name}", params(("name" = String, Path)), responses((status = 204)))]
pub(super) async fn delete_network(State(api): State<Api>, Path(name): Path<String>) -> Done {
    api.propose_no_content(Command::DeleteNetwork { name }).await
}
