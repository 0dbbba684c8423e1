//! Tests of several rules together.

mod moves;
mod moves_model;
mod rules;
mod snapshots;
