//! The start of a VM that is placed on this node and does not run. It has a thread of its own.

use std::path::PathBuf;

use unibody_client::definition::Definition;
use unibody_state::{Command, DefinitionDigest, EventKind, Refused, State, VmCommand, VmSpec};

use super::context::Context;
use super::nics;
use super::placed::{forget_placement, placement, record_placement};
use super::turns::Turns;
use super::wishes::end_of;
use crate::vm_host::VmHost;

/// Starts a VM as `state` has it. If that is no longer wanted, or its guest has just powered off for good, it starts nothing.
pub(super) fn start(
    context: &Context,
    host: &dyn VmHost,
    turns: &Turns,
    state: &State,
    name: &str,
    sockets: &[(String, PathBuf)],
) -> Result<(), String> {
    let vm = &state.vms[name];
    if placement(&context.state_dir, name) == Some(vm.epoch) && host.stays_off(name, &vm.spec.definition) {
        // A refusal means that the VM has another placement by now.
        if context
            .commit(Command::Vm(name.to_owned(), VmCommand::PoweredOff(vm.epoch)))
            .is_ok()
        {
            let text = format!("the guest of VM {name} has powered off, so the VM is stopped");
            context.cluster.record(EventKind::Vm, name, text);
        }
        return forget_placement(&context.state_dir, name);
    }
    forget_placement(&context.state_dir, name)?;
    let nics = nics::connect(&context.networks, state, name, vm)?;
    let _turn = turns.take();
    // The VM may have been stopped or placed elsewhere while it waited for its turn.
    let now = &context.cluster.view().state;
    if now.shutdown.is_some() || end_of(now, context.me, name, Some(vm.epoch)).is_some() {
        return Ok(());
    }
    let definition = match record_start(context, name, &vm.spec) {
        Ok(definition) => definition,
        // The next attempt has the newer definition.
        Err(Refused::Overtaken { .. }) => return Ok(()),
        Err(refused) => return Err(refused.to_string()),
    };
    if let Err(why) = host.start(&definition, sockets, &nics, vm.generation) {
        // The user data is still due. A refusal means that the VM has another definition by now.
        describe(context, name, &vm.spec, (&definition, &vm.spec.definition)).ok();
        return Err(why);
    }
    record_placement(&context.state_dir, name, vm.epoch)
}

/// Records that a guest gets its user data, before it can run that. Returns the definition to start.
fn record_start(context: &Context, name: &str, spec: &VmSpec) -> Result<String, Refused> {
    let Some(definition) = Definition::at_start(&spec.definition) else {
        return Ok(spec.definition.clone());
    };
    describe(context, name, spec, (&spec.definition, &definition))?;
    Ok(definition)
}

/// Replaces the definition `old` of a VM, unless `new` is the same.
fn describe(context: &Context, name: &str, spec: &VmSpec, (old, new): (&str, &str)) -> Result<(), Refused> {
    if old != new {
        context.commit(Command::DescribeVm {
            name: name.to_owned(),
            of: Some(DefinitionDigest::of(old)),
            definition: new.to_owned(),
            memory: spec.memory,
            volumes: spec.volumes.clone(),
        })?;
    }
    Ok(())
}
