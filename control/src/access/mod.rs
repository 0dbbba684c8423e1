//! Who asks the API, and how they prove it. Nothing here does I/O; the callers pass the state and the time.
//!
//! * `credentials`:  bearer tokens
//! * `passwords`: passwords and one-time codes; `throttle`: slows guessing down
//! * `certificates`: the certificates for browsers

pub(crate) mod certificates;
mod credentials;
pub(crate) mod passwords;
pub(crate) mod pem;
pub(crate) mod throttle;

pub(crate) use credentials::{Credential, Identity, Keys, SESSION_SECONDS, digest, is_digest};
