//! Lets a VM start only after the VMs with a lower `order`, on whichever nodes they are.

use std::time::{Duration, Instant};

use unibody_client::usage::Usage;
use unibody_state::State;

use super::context::Context;

/// Seconds for which the earlier VMs must have run.
const HEAD_START_S: u64 = 10;
/// The longest time that a VM waits for earlier VMs before it starts anyway.
const WAIT_MAX: Duration = Duration::from_secs(60);
const PAUSE: Duration = Duration::from_secs(2);

/// Blocks until it is the turn of a VM, or it is not to run any more.
pub(super) fn wait(context: &Context, name: &str) {
    let end = Instant::now() + WAIT_MAX;
    let must_wait = |usage: &Usage| must_wait(&context.cluster.view().state, usage, name);
    // The nodes are asked only if there are earlier VMs.
    while must_wait(&Usage::default())
        && must_wait(&context.client.get().usage().unwrap_or_default())
        && Instant::now() < end
    {
        std::thread::sleep(PAUSE);
    }
}

fn must_wait(state: &State, usage: &Usage, name: &str) -> bool {
    let order = |name: &str| state.vms.get(name).filter(|vm| vm.spec.run)?.rules.order;
    let has_run = |name: &String| {
        usage
            .nodes
            .values()
            .filter_map(|node| node.vms.get(name))
            .any(|vm| vm.age_s >= HEAD_START_S)
    };
    let own = order(name).filter(|_| state.shutdown.is_none());
    state
        .vms
        .keys()
        .any(|other| order(other).is_some() && order(other) < own && !has_run(other))
}

#[cfg(test)]
mod tests {
    use unibody_client::usage::VmUsage;
    use unibody_state::fixtures::{define_vm, run_vm};
    use unibody_state::{Command, FORMAT, VmOptions};

    use super::*;

    #[test]
    fn a_vm_waits_until_those_with_a_lower_order_have_run_for_a_while() {
        let mut state = State::default();
        state.apply_all([Command::UseFormat { format: FORMAT }]);
        for (name, order) in [
            ("db", Some(1)),
            ("web", Some(2)),
            ("twin", Some(2)),
            ("other", None),
        ] {
            let mut options = VmOptions::default();
            options.rules.order = order;
            state.apply_all([define_vm(name, &[], options, 0), run_vm(name, true, None)]);
        }
        let waiting = |state: &State, age_s| {
            let mut usage = Usage::default();
            usage.nodes.entry("n2".into()).or_default().vms.insert(
                "db".into(),
                VmUsage {
                    age_s,
                    ..VmUsage::default()
                },
            );
            Vec::from_iter(
                state
                    .vms
                    .keys()
                    .filter(|name| must_wait(state, &usage, name))
                    .cloned(),
            )
        };
        assert_eq!(waiting(&state, 9), ["twin", "web"]);
        assert!(waiting(&state, 10).is_empty());
        state.apply_all([run_vm("db", false, None)]);
        assert!(waiting(&state, 0).is_empty());
    }
}
