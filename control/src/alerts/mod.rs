//! Finds out what is wrong, and tells people.
//!
//! * `conditions`: what is wrong, from the status and the state; `precautions`: what is missing
//! * `plan`: which receiver gets which message, and when
//! * `send`: delivers one, by `curl`

mod bodies;
pub(crate) mod conditions;
pub(crate) mod plan;
mod precautions;
pub(crate) mod send;
#[cfg(test)]
mod tests;
