//! The I/O path of Unibody: from a guest's descriptor to a disk's block and back.
//!
//! It knows nothing of Raft, virtual machines or HTTP. `docs/developing/life-of-a-write.md` and
//! `docs/developing/life-of-a-read.md` walk through it file by file.

pub mod boot_time;
pub mod buffers;
pub mod checksum;
pub mod code;
pub mod columns;
pub mod config;
pub mod disk;
pub mod frontend;
pub mod gate;
pub mod geometry;
pub mod history;
pub mod ids;
pub mod ledger;
pub mod memory;
mod messages;
pub mod mirror;
pub mod pace;
pub mod placement;
pub mod plane;
pub mod planted;
pub mod reactor;
pub mod replica;
mod shard;
pub mod stamp;
mod status;
pub mod store;
pub mod stripe;
pub mod waits;
pub mod wire;
