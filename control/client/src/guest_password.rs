//! Hashes the password of a guest's login, as `/etc/shadow` has it.

use anyhow::{Result, anyhow, ensure};
use sha_crypt::{PasswordHasher, ShaCrypt};

/// Longest password, bytes: that of crypt(3).
pub const BYTES_MAX: usize = 511;

/// The hash, with a new salt.
pub fn hash(password: &str) -> Result<String> {
    ensure!(!password.is_empty(), "the password is empty");
    ensure!(
        password.len() <= BYTES_MAX,
        "the password has more than {BYTES_MAX} bytes"
    );
    // 12 bytes become 16 characters. crypt(3) cuts a longer salt, and then no password matches the hash.
    let salt = &sha_crypt::password_hash::generate_salt()[..12];
    let hash = ShaCrypt::default().hash_password_with_salt(password.as_bytes(), salt);
    Ok(hash
        .map_err(|error| anyhow!("the password can not be hashed: {error}"))?
        .as_str()
        .to_owned())
}
