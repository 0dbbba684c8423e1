//! What the tests of VMs share.

use serde_json::Value;
use unibody_harness::each;
pub(crate) use unibody_harness::{Cluster, can_run, wait};

/// A public ssh key.
pub(crate) const KEY: &str =
    "ssh-ed25519 AAAAC3NzaC1lZDI1NTE5AAAAIAABAgMEBQYHCAkKCwwNDg8QERITFBUWFxgZGhscHR4f somebody";

/// A VM in a status.
pub(crate) fn vm<'a>(status: &'a Value, name: &str) -> &'a Value {
    of(status, "vms", name)
}

/// A volume in a status.
pub(crate) fn volume<'a>(status: &'a Value, name: &str) -> &'a Value {
    of(status, "volumes", name)
}

fn of<'a>(status: &'a Value, kind: &str, name: &str) -> &'a Value {
    each(&status[kind])
        .find(|one| one["name"] == name)
        .unwrap_or(&Value::Null)
}
