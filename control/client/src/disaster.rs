//! The requests for standbys, shutdowns and the recovery key.

use anyhow::Result;
use unibody_state::{ShutdownOrder, Standby, StandbyCommand};

use crate::cluster::path;
use crate::recovery::{ExportedKey, KeyExport, ShutdownStatus};
use crate::socket::{self, Request};
use crate::{Client, Target};

impl Client {
    /// The record of a standby, if there is one.
    pub fn standby(&self, name: &str) -> Result<Option<Standby>> {
        self.get(&path("standbys", name, ""))
    }

    /// Changes it. Only its task may.
    pub fn change_standby(&self, name: &str, command: &StandbyCommand) -> Result<()> {
        self.put(&path("standbys", name, ""), command)
    }

    /// Begins a shutdown, or tightens the present one.
    pub fn shut_down(&self, order: ShutdownOrder) -> Result<()> {
        self.put("/v1/shutdown", &order)
    }

    /// The present shutdown. It is known without a majority.
    pub fn shutdown(&self) -> Result<Option<ShutdownStatus>> {
        self.get("/v1/shutdown")
    }

    /// Ends a shutdown.
    pub fn resume(&self) -> Result<()> {
        self.delete("/v1/shutdown")
    }
}

impl Target {
    /// Returns the recovery key. Unless it is held, the ledgers are written under it from now on.
    pub fn export_key(&self, export: KeyExport) -> Result<ExportedKey> {
        match self {
            Target::Alone(control) => Ok(serde_json::from_value(socket::call(
                control,
                &Request::RecoveryKey(export),
            )?)?),
            Target::Cluster(client) => client.post("/v1/recovery-key", &export),
        }
    }
}
