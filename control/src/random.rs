//! Random numbers from the operating system.

use std::fs::File;
use std::io::Read;

/// A random number, large enough to be unique.
pub(crate) fn random() -> u128 {
    let mut bytes = [0; 16];
    fill_random(&mut bytes);
    u128::from_le_bytes(bytes)
}

/// Fills `bytes` with random values.
pub(crate) fn fill_random(bytes: &mut [u8]) {
    File::open("/dev/urandom")
        .and_then(|mut source| source.read_exact(bytes))
        .expect("the system has /dev/urandom");
}

/// 256 random bits, as text.
pub(crate) fn draw() -> String {
    format!("{:032x}{:032x}", random(), random())
}
