//! The relay against a stand-in for the VMM. Real moves are in the tests of the program.

use std::sync::OnceLock;
use std::sync::atomic::AtomicU64;

use super::*;

/// Has a VMM send two pages and its state to a target with room for so many bytes. Returns the outcome, and whether the VMM
/// has lost its connection before it had sent all, on which it resumes the guest.
fn relay(room: usize, has_stopped: bool) -> (Result<(Message, io::Result<()>), VmmError>, bool) {
    let (ours, mut theirs) = UnixStream::pair().unwrap();
    let vmm = std::thread::spawn(move || {
        for page in 0..2u64 {
            await_ok(&theirs)?;
            Message::new(MEMORY, [page << 12, 4096].map(u64::to_le_bytes).concat()).write(&mut theirs)?;
            theirs.write_all(&[7; 4096])?;
        }
        await_ok(&theirs)?;
        Message::new(STATE, b"{}".into()).write(&mut theirs)
    });
    let stopped = if has_stopped {
        Instant::now().into()
    } else {
        OnceLock::new()
    };
    let copying = Copying {
        may_slow: false,
        left: &AtomicU64::new(0),
        stopped: &stopped,
    };
    let outcome = pass_memory(&ours, &mut &mut vec![0; room][..], &copying);
    drop(ours);
    (outcome, vmm.join().unwrap().is_err())
}

#[test]
fn a_vmm_is_left_to_resume_only_a_guest_that_has_not_stopped() {
    let all = 2 * (32 + 4096);
    assert!(matches!(relay(all, false), (Ok((_, Ok(()))), false)));
    for room in [0, 20, 100, all / 2, all - 1] {
        assert!(matches!(relay(room, false), (Err(_), true)));
        assert!(matches!(
            relay(room, true),
            (Ok((Message { code: STATE, .. }, Err(_))), false)
        ));
    }
}

fn adapted(code: u64, value: &Value) -> io::Result<Value> {
    let here = json!({
        "payload": { "firmware": "/new/firmware" },
        "disks": [{ "id": "vol-a", "vhost_socket": "/new/a" }, { "path": "/new/seed" }],
        "net": [{ "tap": "new" }],
    });
    Ok(serde_json::from_slice(
        &adapt(&Message::new(code, value.to_string().into()), &here)?.payload,
    )?)
}

#[test]
fn a_guest_gets_the_files_and_taps_of_the_target_and_keeps_the_page_log() {
    let config = |place: &str, nic: Value| {
        let disks = json!([
            { "id": "_disk0", "path": format!("/{place}/seed") },
            { "id": "vol-a", "vhost_user": true, "vhost_socket": format!("/{place}/a") },
        ]);
        json!({ "vm_config": { "payload": { "firmware": format!("/{place}/firmware") }, "disks": disks, "net": [nic] } })
    };
    let old = config("old", json!({ "tap": "old", "host_mac": "x", "mtu": 1400 }));
    assert_eq!(
        adapted(CONFIG, &old).unwrap(),
        config("new", json!({ "tap": "new" }))
    );
    let state = |virtio: u64, protocol: u64| {
        let text = json!({ "acked_features": virtio, "acked_protocol_features": protocol }).to_string();
        json!({ "snapshots": { "device-manager": { "snapshots": { "vol-a": { "snapshot_data": { "state": text } } } } } })
    };
    assert_eq!(adapted(STATE, &state(1, 8)).unwrap(), state(1 | 1 << 26, 10));
    for wrong in [
        json!(1),
        json!({ "vm_config": { "disks": [1] } }),
        json!({ "vm_config": { "net": [{}, {}] } }),
    ] {
        assert!(adapted(CONFIG, &wrong).is_err() && adapted(STATE, &wrong).is_err());
    }
}
