//! Creates replicas: for new chunks, for rebuilds, and for chunks whose content is lost (`begins_lost`).

use crate::config::ReplicaState;
use crate::ids::REGIONS_PER_CHUNK;
use crate::mirror::parts::agenda::CREATING_MAX;
use crate::mirror::parts::chunk::ReplicaFault;
use crate::mirror::parts::index::ChunkNo;
use crate::mirror::parts::requests::{Pending, Purpose};
use crate::mirror::{Effect, Mirror};
use crate::planted::{self, Bug};
use crate::replica::Request;

impl Mirror {
    pub(super) fn create(&mut self, chunk_no: ChunkNo, replica_no: usize, out: &mut Vec<Effect>) {
        if self.chunks[chunk_no].replicas[replica_no].creating {
            return;
        }
        // A chunk with waiting operations is exempt from the limit.
        if self.agenda.creating >= CREATING_MAX && self.chunks[chunk_no].pieces == 0 {
            self.agenda.to_make.insert(chunk_no);
            return;
        }
        self.chunks[chunk_no].replicas[replica_no].creating = true;
        self.agenda.creating += 1;
        // A clone may not know yet that this replica has lost its data.
        let is_rebuilt = self.chunks[chunk_no].replicas[replica_no].state == ReplicaState::Rebuilding;
        let request = match is_rebuilt && self.config.history.has_clones {
            true => Request::CreateInDoubt(self.chunk_ref(chunk_no, replica_no as u8)),
            false => Request::CreateChunk(self.chunk_ref(chunk_no, replica_no as u8)),
        };
        let purpose = Purpose::Create {
            chunk: chunk_no,
            replica: replica_no as u8,
            lost: 0,
        };
        self.send_replica(chunk_no, replica_no as u8, purpose, request, out);
    }

    /// Sends the next request that initializes a `begins_lost` replica: one `GiveUp` per region, then a second
    /// `CreateChunk`, which is answered once the marks are durable. Returns false if no step is left.
    #[cold]
    pub(in crate::mirror) fn begin_lost(&mut self, pending: &Pending, out: &mut Vec<Effect>) -> bool {
        let Purpose::Create {
            chunk: chunk_no,
            replica,
            lost,
        } = pending.purpose
        else {
            return false;
        };
        self.load(chunk_no);
        let there = &self.chunks[chunk_no].replicas[usize::from(replica)];
        let awaited = there.creating && there.incarnation == pending.incarnation;
        if !awaited || !there.begins_lost || usize::from(lost) > REGIONS_PER_CHUNK {
            return false;
        }
        let chunk = self.chunk_ref(chunk_no, replica);
        let request = match usize::from(lost) < REGIONS_PER_CHUNK {
            true => Request::GiveUp {
                chunk,
                region: lost,
                undo: false,
            },
            false => Request::CreateChunk(chunk),
        };
        let lost = lost + 1;
        self.send_replica(
            chunk_no,
            replica,
            Purpose::Create {
                chunk: chunk_no,
                replica,
                lost,
            },
            request,
            out,
        );
        true
    }

    /// Guards a replica of a coded volume before it is rebuilt, since it may lose records that were shed. Returns whether it does.
    pub(in crate::mirror) fn guard_rebuilt(&mut self, pending: &Pending, out: &mut Vec<Effect>) -> bool {
        let Purpose::Create {
            chunk: chunk_no,
            replica,
            lost: 0,
        } = pending.purpose
        else {
            return false;
        };
        let there = &self.chunks[chunk_no].replicas[usize::from(replica)];
        let is_needed = self.coding.is_on
            && there.creating
            && there.incarnation == pending.incarnation
            && there.state == ReplicaState::Rebuilding;
        if is_needed {
            let request = Request::Guard {
                chunk: self.chunk_ref(chunk_no, replica),
                config: self.config.config,
            };
            self.send_replica(
                chunk_no,
                replica,
                Purpose::Create {
                    chunk: chunk_no,
                    replica,
                    lost: u8::MAX,
                },
                request,
                out,
            );
        }
        is_needed
    }

    #[cold]
    pub(in crate::mirror) fn created(
        &mut self,
        chunk_no: ChunkNo,
        replica: u8,
        incarnation: u32,
        done: bool,
        full: bool,
    ) {
        self.agenda.creating -= 1;
        self.load(chunk_no);
        let chunk = &mut self.chunks[chunk_no];
        let there = &mut chunk.replicas[usize::from(replica)];
        if !there.used || there.incarnation != incarnation || !there.creating {
            return;
        }
        there.creating = false;
        if done {
            there.present = true;
            if there.state == ReplicaState::Rebuilding && there.lost == ReplicaFault::No {
                there.active = true;
                chunk.shortcut.needs_map = true;
                there.clean = if planted::on(Bug::PromoteWithoutCompare) {
                    !0
                } else {
                    0
                };
            }
        } else if full {
            there.lost = ReplicaFault::NoSpace;
        } else if self.disks[usize::from(there.disk)].sealed {
            there.lost = ReplicaFault::Data;
        }
        self.refresh(chunk_no);
    }
}
