//! Runs the test of encrypted tunnels under Debian's kernel, which has WireGuard.

use std::process::Command;

use unibody_harness::guest::debian::Kind;
use unibody_harness::{Place, program_path, stdout, words};

use crate::debian::{TIMEOUT, debian};

#[test]
fn the_kernel_encrypts_the_tunnels() {
    let Some(debian) = debian(Kind::Server) else {
        return;
    };
    let place = Place::new();
    for (name, program) in [
        ("unibody", program_path()),
        ("tests", std::env::current_exe().unwrap()),
    ] {
        stdout(Command::new("strip").arg(program).args(["-o", &place.str(name)]));
    }
    stdout(
        Command::new("tar")
            .args(words("-cf files.tar unibody tests"))
            .current_dir(place.path("")),
    );
    // Two emulated nodes are too slow for their own timeouts.
    let mut guest = debian
        .boot(
            &place.path(""),
            &[&place.path("files.tar")],
            crate::nested::machine::slow_clock,
        )
        .unwrap();
    let line =
        "cd /dev/shm; tar -xmf /dev/vdb; UNIBODY=unibody ./tests --no-capture security::slow::guests_keep";
    let output = guest.must(line, 2 * TIMEOUT).unwrap();
    assert!(
        output.contains("1 passed") && !output.contains("SKIPPED"),
        "{output}"
    );
}
