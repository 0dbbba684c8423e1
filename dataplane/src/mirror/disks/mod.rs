//! What the mirror does with a disk as a whole.
//!
//! * `lifecycle`: a disk comes, is sealed, and is lost. `replicas`: what that means for the replicas on it.
//! * `send`: requests and their answers. `flush`: flushes. `stamps`: the volume's stamp.

mod flush;
mod lifecycle;
mod replicas;
mod send;
pub(super) mod stamps;
