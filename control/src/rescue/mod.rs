//! `unibody cluster rescue`: makes new directories for the nodes of a cluster from their data disks.
//!
//! Every machine does the same. It reads its own disks (`survey`), fetches what the others have read (`peers`), and works out the
//! new state (`plan`). The machine on which the operator agrees sends that state to all, and each writes its directory (`install`).
//!
//! Invariants:
//! * No data disk is written, and no directory before the operator has agreed. So a rescue can be killed and repeated.
//! * A process installs only one plan. Plans go to the machines in one order, so of two plans only one gets past the first.

mod install;
mod peers;
mod plan;
mod survey;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use peers::Peers;
pub use plan::Report;
use plan::{Plan, Unready};
use serde::Serialize;
use survey::Survey;
use unibody_dataplane::disk::spec::DiskSpec;

use crate::cluster::{NodeConfig, NodeSetup};
use crate::ledger::RecoveryKey;

/// The pause between two looks at the other machines.
const PAUSE: Duration = Duration::from_millis(250);

/// What a machine brings to a rescue.
pub struct Options {
    /// The directory of its node, which may be missing.
    pub dir: PathBuf,
    /// Without it, the keys in that directory.
    pub key: Option<RecoveryKey>,
    /// The disks that were named. One that cannot be read is an error.
    pub disks: Vec<DiskSpec>,
    /// The disks that were found. Those that are missing or broken are left out.
    pub found: Vec<DiskSpec>,
    /// Where it listens. Without it, where its node did.
    pub listen: Option<String>,
    /// Where others reach it, if not there.
    pub address: Option<String>,
    /// Machines with new addresses.
    pub peers: Vec<String>,
    /// The nodes and disks that are lost.
    pub without: Vec<String>,
    /// Go on although the ledgers have diverged.
    pub force: bool,
    /// The settings that no ledger has, for a directory without a configuration.
    pub defaults: NodeSetup,
}

/// The person at a machine.
pub trait Operator: Send + Sync {
    /// Shows what happens, or what the rescue waits for.
    fn tell(&self, text: &str);
    /// Shows a plan, and waits for a decision. `None` leaves that to another machine.
    fn agrees(&self, report: &Report) -> Option<bool>;
}

/// A machine whose directory is ready.
#[derive(Clone, Debug, Serialize)]
pub struct Rescued {
    /// The name of its node. `None` for a standalone node.
    pub node: Option<String>,
    /// Its disks, as for `--disk`.
    pub disks: Vec<String>,
    /// The outcome for the whole cluster.
    #[serde(flatten)]
    pub report: Report,
}

/// Takes part in a rescue until this machine's directory is written.
///
/// # Errors
/// The message says what to do. No data disk was changed.
pub fn run(options: Options, operator: Arc<dyn Operator>) -> Result<Rescued, String> {
    let survey = Survey::read(&options, &*operator)?;
    if survey.offer.state().is_some_and(|state| state.nodes.is_empty()) {
        let plan = Plan::new(
            &BTreeMap::from([(String::new(), Arc::clone(&survey.offer))]),
            &options.without,
            options.force,
        );
        let plan = plan.map_err(|(Unready::Waits(why) | Unready::Refused(why))| why)?;
        return match operator.agrees(&plan.report) {
            Some(true) => install::standalone(&options.dir, &survey, &plan),
            _ => Err(DECLINED.into()),
        };
    }
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build();
    let runtime = runtime.map_err(|why| why.to_string())?;
    let outcome = runtime.block_on(with_others(options, survey, operator));
    // A question may still wait for its answer.
    runtime.shutdown_background();
    outcome
}

const DECLINED: &str = "nothing was changed: --yes agrees to the plan";

/// Where this machine listens, and where others reach it.
fn addresses(options: &Options, survey: &Survey) -> Result<(String, String), String> {
    let given = options
        .listen
        .clone()
        .or(options.address.clone())
        .map(|listen| (listen.clone(), listen));
    let configured = || {
        NodeConfig::load(&options.dir)
            .ok()
            .map(|config| (config.listen, config.address))
    };
    let recorded = || {
        let state = survey.offer.state()?;
        let address = state.nodes[survey.offer.nodes(state).first()?]
            .addresses
            .first()?;
        Some((address.clone(), address.clone()))
    };
    let (listen, address) = given.or_else(configured).or_else(recorded).ok_or(
        "no disk here has an intact ledger. If another machine's disk has one, add --listen with this machine's address, and --peer with that one's",
    )?;
    Ok((listen, options.address.clone().unwrap_or(address)))
}

async fn with_others(
    options: Options,
    survey: Survey,
    operator: Arc<dyn Operator>,
) -> Result<Rescued, String> {
    let ((listen, address), without, force) = (
        addresses(&options, &survey)?,
        options.without.clone(),
        options.force,
    );
    let peers = Peers::start(options, survey, listen, address).await?;
    let propose = async {
        let mut told = String::new();
        let plan = loop {
            match peers
                .offers()
                .await
                .map_err(Unready::Waits)
                .and_then(|offers| Plan::new(&offers, &without, force))
            {
                Ok(plan) => break Arc::new(plan),
                Err(Unready::Refused(why)) => return Err(why),
                Err(Unready::Waits(why)) if why == told => {}
                Err(Unready::Waits(why)) => {
                    operator.tell(&why);
                    told = why;
                }
            }
            tokio::time::sleep(PAUSE).await;
        };
        let (asked, shown) = (Arc::clone(&operator), Arc::clone(&plan));
        match tokio::task::spawn_blocking(move || asked.agrees(&shown.report)).await {
            Ok(Some(true)) => Ok(Some(plan)),
            Ok(None) if plan.machines.len() > 1 => Ok(None),
            _ => Err(DECLINED.to_owned()),
        }
    };
    let plan = tokio::select! {
        plan = propose => plan?,
        rescued = peers.installed() => return rescued,
    };
    match plan {
        Some(plan) => peers.send(&plan).await?,
        None => operator.tell("Waiting for an operator to agree on another machine. --yes agrees here."),
    }
    peers.installed().await
}
