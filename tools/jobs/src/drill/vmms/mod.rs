//! The drill of VMMs. One volume passes through each of them, and back to the first. At each boot the guest checks what the boot
//! before it has written, and then runs a load. The drill's own verified load runs on the same volume before and after.
//!
//! * `guest`: the two guests; `linux`: the files of one; `console`: what they say
//! * `turn`: the steps under one VMM; `usage`: what its process takes

mod console;
mod guest;
mod linux;
mod turn;
mod usage;

use anyhow::{Result, bail, ensure};
use console::Console;
use guest::Guest;
use turn::{SHUTDOWN, Trouble, Vm};
use unibody_client::Client;
use unibody_client::local_request::LocalRequest;
use unibody_vmm_adapter::VmmKind;

use super::certificate::Outage;
use super::comparison::{Comparison, Findings};
use super::plan::Plan;
use super::session::Session;
use super::{Drill, Machines};

/// The VMM that the drill swaps to, unless it is given others: the preferred built-in one.
pub const VIA_DEFAULT: &str = VmmKind::ALL[0].as_str();
/// The VMM that a single one is compared with: the other built-in one.
const VIA_BASE: &str = VmmKind::ALL[1].as_str();
/// The certificate of a task has to fit in the control state.
const NAMES_MAX: usize = 8;

/// The names of the VMMs in `via`, in the order of their turns.
pub(super) fn route(via: &str) -> Result<Vec<&str>> {
    let names: Vec<_> = via.split(',').map(str::trim).collect();
    ensure!(
        names.len() <= NAMES_MAX && !names.contains(&""),
        "--via takes 1 to {NAMES_MAX} names, separated by commas: see `unibody vm vmms`"
    );
    Ok(match names[..] {
        [only] => vec![VIA_BASE, only],
        _ => names,
    })
}

/// A drill of VMMs that can begin.
pub(super) struct Relay {
    guest: Guest,
    vmms: Vec<Findings>,
    /// The turns, as indices into `vmms`.
    route: Vec<usize>,
}

impl Relay {
    /// Refuses the drill if the guest cannot be built, or if the node has none of the VMMs. Of a single swap it needs both.
    pub(super) fn new(drill: &Drill, client: &Client, plan: &Plan) -> Result<Self> {
        let (node, mut vmms, mut turns) = (&plan.here, Vec::<Findings>::new(), Vec::new());
        let listed = client.command(Some(node), &LocalRequest::Vmms)?;
        for name in route(&drill.via)? {
            let known = vmms.iter().position(|vmm| vmm.name == name);
            turns.push(known.unwrap_or(vmms.len()));
            if known.is_some() {
                continue;
            }
            let entry = listed
                .as_array()
                .into_iter()
                .flatten()
                .find(|vmm| vmm["vmm"] == name);
            let unknown = format!("there is no VMM {name}: see `unibody vm vmms`");
            let why = entry.map_or(Some(&*unknown), |vmm| vmm["error"].as_str());
            vmms.push(Findings {
                name: name.into(),
                version: entry.and_then(|vmm| vmm["version"].as_str()).map(str::to_owned),
                missing: why.map(|why| format!("on node {node}, {why}")),
                ..Findings::default()
            });
        }
        turns.retain(|&index| vmms[index].missing.is_none());
        let missing: Vec<_> = vmms.iter().filter_map(|vmm| vmm.missing.as_deref()).collect();
        if turns.is_empty() || !drill.via.contains(',') && !missing.is_empty() {
            bail!("the drill was not begun: {}", missing.join("; "));
        }
        Ok(Relay {
            guest: Guest::new(drill.kernel.as_deref(), plan)?,
            vmms,
            route: turns,
        })
    }

    pub(super) fn run(mut self, session: &mut Session, machines: Option<&mut dyn Machines>) -> Result<()> {
        let result = self.pass_through(session, machines);
        session.certificate.comparison = Comparison {
            guest: self.guest.description(&session.plan),
            vmms: self.vmms,
        };
        result
    }

    fn pass_through(&mut self, session: &mut Session, mut machines: Option<&mut dyn Machines>) -> Result<()> {
        let (dir, name) = (session.prepare_guest()?, session.name.clone());
        for at in self.guest.blocks(session.plan.new.size) {
            session.expected().forget(at);
        }
        // Its files and its process have to be on this machine.
        let keys = format!("nodes = [{}]", toml::Value::String(session.plan.here.clone()));
        let serial = dir.path().join("serial");
        let definition = self.guest.define(&name, dir.path(), &serial, &keys)?;
        session.client.define_new_vm(&name, definition)?;
        let mut vm = Vm::new(session, Console::follow(serial), self.guest.patience());
        // The VMM under which the guest runs.
        let mut from: Option<String> = None;
        for turn in 0..=self.route.len() {
            // The last turn shows whether the data of the one before has arrived, and whether the first VMM finds it.
            let first = || {
                self.route
                    .iter()
                    .find(|&&index| self.vmms[index].failure.is_none())
            };
            let Some(&index) = self.route.get(turn).or_else(first) else {
                break;
            };
            let vmm = &mut self.vmms[index];
            let mut steps = || {
                let (stopped_s, started_s, has_found_its_data) = vm.enter(from.as_deref(), vmm)?;
                let to = vmm.name.clone();
                let outage = |from| Outage {
                    from,
                    to,
                    stopped_s,
                    started_s,
                    has_found_its_data,
                };
                vm.session.certificate.outages.extend(from.take().map(outage));
                if vmm.iops.is_some() {
                    return Ok(());
                }
                let node = machines
                    .as_ref()
                    .and_then(|machines| machines.process_of(&vm.session.plan.here));
                vm.measure(vmm, node)?;
                machines
                    .as_mut()
                    .map_or(Ok(()), |machines| vm.shake(vmm, *machines))
            };
            from = match steps().map_err(anyhow::Error::downcast) {
                Ok(()) => Some(vmm.name.clone()),
                Err(Ok(Trouble(why))) => {
                    vm.session.mark(format!("under {}, {why}", vmm.name));
                    vmm.fail(why);
                    vm.stop()?;
                    None
                }
                Err(Err(error)) => return Err(error),
            };
        }
        session.conclude_guest(SHUTDOWN)
    }
}
