//! The path of a guest's operation through the mirror.
//!
//! An operation passes `submit` and `locks`, then `read`, or `edges` and `write`, and then `answers` and `finish`.
//!
//! * `late`: overdue requests. `waiting`: what operations wait for.
//! * `direct`: reads that need no operation. `prefetch_hint`: memory to prefetch.

mod answers;
mod direct;
mod edges;
mod finish;
mod late;
mod locks;
mod prefetch_hint;
pub(super) mod read;
mod submit;
mod waiting;
mod write;
