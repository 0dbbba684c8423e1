//! `unibody bench --cluster`: loads every reactor of a cluster at once, and reports how busy each part was.
//!
//! Each node runs a task with a scratch volume for each of its reactors, so the control state deletes them whatever fails.
//!
//! * `node`: such a task; `load`: its requests; `report`: the result, as text and as a page

mod load;
mod node;
mod report;

pub(crate) use node::run as run_node;
pub use report::Report;
