//! Tests of several rules together.

mod rules;
mod snapshots;
