//! Keeps the node's keyring and the control state in step.

use std::sync::Arc;
use std::time::Duration;

use unibody_state::{Command, KeyCommand, Secret, State};

use super::core::{Core, PAUSE};
use crate::trust::FILE;

/// Pause between two attempts to write the file.
const SAVE_PAUSE: Duration = Duration::from_secs(1);

impl Core {
    pub(super) async fn follow_keys(self: Arc<Self>) {
        let mut views = self.views.clone();
        loop {
            let state = Arc::clone(&views.borrow_and_update().state);
            self.me.keyring.follow(&state);
            let changed =
                views.wait_for(|view| view.state.keys != state.keys || view.state.format != state.format);
            if changed.await.is_err() {
                return;
            }
        }
    }

    /// A task of its own, so that a disk that hangs delays no rotation.
    pub(super) async fn save_keys(self: Arc<Self>) {
        self.served().await;
        loop {
            let (changed, keyring, dir) = (
                self.me.keyring.changed(),
                self.me.keyring.clone(),
                self.options.dir.clone(),
            );
            let Ok(saved) = tokio::task::spawn_blocking(move || keyring.save(&dir)).await else {
                return;
            };
            let path = self.options.dir.join(FILE);
            self.unsaved_keys.send_replace(saved.as_ref().err().map(|error| {
                format!(
                    "{} can not be written, so commands on this node may use an old secret: {error}",
                    path.display()
                )
            }));
            match saved {
                Ok(()) => changed.await,
                Err(_) => tokio::time::sleep(SAVE_PAUSE).await,
            }
        }
    }

    /// Proposes this node's key, and a master key of disks. That is there before a disk needs it, so a
    /// backup of the state opens disks that are added later.
    pub(super) async fn tell_key(self: Arc<Self>) {
        self.served().await;
        let (me, mut views) = (self.me.node, self.views.clone());
        let missing = |state: &State| {
            if !state.nodes.contains_key(&me) {
                None
            } else if !state.keys.nodes.contains_key(&me) {
                Some(KeyCommand::Node(me, self.me.public_key().into()))
            } else if let Some(rotation) = self.me.keyring.first_rotation(state) {
                Some(rotation)
            } else {
                (!state.keys.has_master()).then(|| KeyCommand::Disks(Secret(crate::random::draw())))
            }
        };
        loop {
            let lacks = views.wait_for(|view| missing(&view.state).is_some());
            let Some(command) = lacks
                .await
                .ok()
                .and_then(|view| missing(&view.state))
                .map(Command::Keys)
            else {
                return;
            };
            // If this fails, the next round tries again.
            self.propose(self.request(), &command).await.ok();
            tokio::time::sleep(PAUSE * 4).await;
        }
    }
}
