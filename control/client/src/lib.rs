//! What a program needs to talk to a node: the JSON of the API and of the control socket, and the connections.
//!
//! * [`Target`]: the client for both kinds of node; [`Client`]: what only a cluster can do
//! * `api`, `access`, `alerts`, `live`, `tasks`, `drills`, `moves`, `recovery`, `standby`, `local_request`: requests and answers of a cluster's API
//! * `socket`: the protocol of the control socket of a node by itself
//! * `status` (with `counters` and `backlog`), `usage`, `snapshots`, `backups`, `replicas`, `layout`: what both kinds of node share
//! * `room`: how much data the disks can still take; `calendar`: when a schedule of backups runs, and which it keeps
//! * `ancestry`: whose a backup is, and which is the current one
//! * `connection`, `tls`: the token, the certificates, and connections to the API
//! * `definition`, `vm_control`: the definition of a VM, and actions on it; `variables`: what a node asks of a worker
//! * `text`: input that people write, and sizes as they read them; `guest_password`: its hash
//! * `url`: hides the secrets of URLs; `child`: prepares the child processes of a node
//! * `problem`: the error of a request, and its code

pub mod access;
pub mod alerts;
pub mod ancestry;
pub mod api;
pub mod backlog;
pub mod backups;
pub mod calendar;
pub mod child;
mod cluster;
pub mod connection;
pub mod counters;
pub mod definition;
mod disaster;
pub mod drills;
pub mod guest_files;
pub mod guest_password;
pub mod layout;
pub mod live;
pub mod local_request;
pub mod moves;
mod problem;
pub mod rebuild;
pub mod recovery;
pub mod replicas;
pub mod room;
pub mod salvage;
pub mod snapshots;
pub mod socket;
pub mod standby;
pub mod status;
mod target;
pub mod tasks;
pub mod text;
pub mod tls;
pub mod url;
pub mod usage;
pub mod variables;
pub mod vm_control;
pub mod vm_limit;
pub mod vms;
pub mod waits;

pub use cluster::{Client, segment};
pub use target::{Serving, Target};
