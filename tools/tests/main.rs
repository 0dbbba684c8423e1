//! Tests of the program, with real processes.

mod chaos;
mod cluster;
mod corpora;
mod debian;
mod guest;
mod nested;
mod node;
mod vms;
mod web;

use unibody_jobs::volume_io as client;
