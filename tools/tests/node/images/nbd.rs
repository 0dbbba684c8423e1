//! Several clients of one NBD export.

use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::process::Command;

use unibody_harness::stdout;

use crate::node::common::{Node, Place};

#[test]
fn nbd_clients_are_served_together_and_a_stalled_one_is_dropped() {
    let place = Place::new();
    let node = super::node(&place);
    let [device, socket, control] = ["v.sock", "nbd.sock", "state/control.sock"].map(|name| place.str(name));
    node.run(&[
        "volume",
        "create",
        "v",
        "--size=3G",
        "--copies=1",
        "--socket",
        &device,
    ]);
    let export = [
        "volume",
        "export",
        "v",
        "--writable",
        "--nbd",
        &socket,
        "--control",
        &control,
    ];
    let (server, uri) = Node::spawn(&export, ["--control", &control]);
    // One client never answers the greeting, one is idle, and one ends in the middle of a request.
    let [_silent, mut idle, mut stalled] = [(); 3].map(|()| UnixStream::connect(&socket).unwrap());
    for client in [&mut idle, &mut stalled] {
        client.write_all(b"\0\0\0\x03IHAVEOPT\0\0\0\x01\0\0\0\0").unwrap();
        client.read_exact(&mut [0; 28]).unwrap();
    }
    stalled.write_all(&[0x25, 0x60]).unwrap();
    assert_eq!(stalled.read(&mut [0]).unwrap(), 0);

    // Together the jobs want more requests and more memory than the server has.
    let job = "--name=a --ioengine=nbd --rw=randwrite --bssplit=4k/80:300k/15:3m/5 --iodepth=64 --numjobs=4 --size=48m \
               --offset_increment=48m --verify=crc32c --verify_state_save=0";
    stdout(
        Command::new("fio")
            .args(job.split_whitespace())
            .arg(format!("--uri={}", uri.trim())),
    );
    // The zeros take several requests of the volume.
    let commands = [
        "write -P 7 2040M 4M",
        "write -z -f 0 2044M",
        "read -P 0 0 32M",
        "read -P 0 2040M 4M",
    ];
    let commands = commands.iter().flat_map(|command| ["-c", command]);
    stdout(
        Command::new("qemu-io")
            .args(["-f", "raw", uri.trim()])
            .args(commands),
    );

    idle.write_all(&[&[0x25, 0x60, 0x95, 0x13, 0, 0, 0, 3][..], &[0; 20]].concat())
        .unwrap();
    let mut flushed = [1; 16];
    idle.read_exact(&mut flushed).unwrap();
    assert_eq!(flushed[4..], [0; 12]);
    assert_eq!(server.terminate(), Some(0));
}
