//! The part of the automation that tests use too.

pub mod deb;
