//! The parts of a mirror. Each knows nothing of `Mirror`, and imports nothing from its other folders.
//!
//! * `types`, `limits`: the interface. `index`, `slab`, `set`: typed indices, and the tables and sets that take them.
//! * `piece`: operations and their pieces. `conflicts`: block locks. `write_order`: writes in flight. `edge_memory`:
//!   memory for the edge blocks of unaligned writes. `timeouts`: the timeout of operations.
//! * `disk`: disks. `requests`: requests to them. `flushes`: durability and flush waiters. `versions`: versions of
//!   writes.
//! * `chunk`, `chunk_table`: chunks and their replicas. `agenda`: chunks with pending work. `tally`: counts for the
//!   status.
//! * `resync`, `sync_queue`, `schedule`: running, queued and background resyncs of regions. `plan`: the target content of
//!   an extent in a resync. `sweep_queue`: regions to sweep.
//! * `walk`: the progress of a pass. `deadline`: the least pace of background work.

pub(super) mod agenda;
pub(super) mod chunk;
pub(super) mod chunk_table;
pub(super) mod conflicts;
pub(crate) mod deadline;
pub(super) mod disk;
pub(super) mod edge_memory;
pub(super) mod flushes;
pub(super) mod index;
pub(super) mod limits;
pub(super) mod piece;
pub(super) mod plan;
pub(super) mod requests;
pub(super) mod resync;
pub(super) mod schedule;
pub(super) mod set;
pub(super) mod slab;
pub(super) mod sweep_queue;
pub(super) mod sync_queue;
pub(super) mod tally;
pub(super) mod timeouts;
pub(super) mod types;
pub(super) mod versions;
pub(super) mod walk;
pub(super) mod write_order;
