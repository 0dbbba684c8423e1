//! Tests of QEMU's command line.

use super::*;
use crate::RuntimeRoot;

fn spec() -> VmSpec {
    VmSpec::parse(
            "name='v'\nvcpus=3\nmemory='1G'\nserial_log='/a,b'\n[boot]\nkernel='/k'\ncmdline='x y'\n\
             [[volumes]]\nname='root'\nsocket='/s,1'\nqueues=2\n[[networks]]\ntap='tap0'\nmac='52:54:00:00:00:01'\nmtu=1400",
        )
        .unwrap()
}

#[test]
fn the_command_line_has_all_values_of_the_specification() {
    let dir = RuntimeRoot::new("/run,1").vm("v");
    let line = arguments(&spec(), Accel::Tcg, &dir, &Passed::default(), None, (7, 2), None).join(" ");
    for part in [
        "-machine q35,accel=tcg,memory-backend=mem0",
        "-cpu max",
        "-smp 3",
        "-m 1048640K",
        "memory-backend-memfd,id=mem0,size=1073807360,share=on",
        "-qmp unix:/run,,1/v/api.sock,server=on,wait=off",
        "socket,id=serial0,path=/run,,1/v/tty.sock,server=on,wait=off,logfile=/a,,b,logappend=on",
        "-kernel /k",
        "socket,id=chr-root,path=/s,,1,reconnect=1 ",
        "vhost-user-blk-pci,id=vol-root,chardev=chr-root,num-queues=2,bus=port0,bootindex=1 ",
        "tap,id=net0,ifname=tap0,script=no,downscript=no",
        "virtio-net-pci,netdev=net0,mac=52:54:00:00:00:01,host_mtu=1400",
    ] {
        assert!(line.contains(part), "{part} is missing in {line}");
    }
    assert!(!line.contains("x y"), "every user can read it");
    assert_eq!(line.matches("pcie-root-port").count(), 1 + 2 * SPARE_PORTS);
    let line = arguments(&spec(), Accel::Kvm, &dir, &Passed::default(), None, (9, 2), None).join(" ");
    assert!(line.contains("-m 1048576K"), "{line}");
    assert!(
        line.contains("accel=kvm") && line.contains("-cpu host") && line.contains(",reconnect-ms=1000"),
        "{line}"
    );
}

/// The target of a live migration builds the command line anew, so that of a released definition must never change.
#[test]
fn a_released_definition_keeps_its_hardware() {
    let mut spec = spec();
    (spec.display, spec.cdroms) = (true, vec!["iso".into()]);
    spec.cloud_init = toml::from_str("instance = 'i'").ok();
    let dir = RuntimeRoot::new("/r").vm("v");
    let line =
        |spec: &VmSpec| arguments(spec, Accel::Kvm, &dir, &Passed::default(), None, (10, 0), None).join(" ");
    let released = line(&spec);
    assert_eq!(
        released.replace(" -", "\n-") + "\n",
        include_str!("../released.txt")
    );
    (spec.free_page_reporting, spec.networks[0].vhost) = (true, true);
    let balloon = " -device virtio-balloon-pci,free-page-reporting=on,addr=1e.3 -nodefaults";
    let expected = released
        .replace("downscript=no", "downscript=no,vhost=on")
        .replace(" -nodefaults", balloon);
    assert_eq!(line(&spec), expected);
}

#[test]
fn a_single_emulated_processor_gets_an_empty_slot_and_a_running_guest_keeps_what_it_has() {
    let spec = VmSpec { vcpus: 1, ..spec() };
    let dir = RuntimeRoot::new("/r").vm("v");
    let smp = |accel, running: Option<&str>| {
        let running = running.map(|more| {
            let text = format!(r#"{{"machine":"pc-q35-7.2","version":[7,2],"buses":{{}}{more}}}"#);
            serde_json::from_str::<Hardware>(&text).unwrap()
        });
        let passed = Passed::default();
        let line = arguments(&spec, accel, &dir, &passed, None, (7, 2), running.as_ref());
        line.into_iter().skip_while(|word| word != "-smp").nth(1).unwrap()
    };
    assert_eq!(smp(Accel::Tcg, None), "1,maxcpus=2");
    assert_eq!(smp(Accel::Kvm, None), "1");
    assert_eq!(smp(Accel::Tcg, Some("")), "1");
    assert_eq!(
        smp(Accel::Tcg, Some(r#","has_processor_slot":true"#)),
        "1,maxcpus=2"
    );
}

#[test]
fn uefi_boots_the_first_volume_and_cloud_init_has_its_own_disk() {
    let text = "name='v'\nmemory='1G'\n[boot]\nuefi=true\n[cloud_init]\ninstance='i'\n[[volumes]]\nname='a'\nsocket='/s'";
    let spec = VmSpec::parse(text).unwrap();
    let flash = Flash {
        code: "/code".into(),
        variables: "/template".into(),
    };
    let dir = RuntimeRoot::new("/r").vm("v");
    let line = arguments(
        &spec,
        Accel::Tcg,
        &dir,
        &Passed::default(),
        Some(&flash),
        (7, 2),
        None,
    )
    .join(" ");
    for part in [
        "-drive if=pflash,format=raw,unit=0,file=/code,readonly=on",
        "-drive if=pflash,format=raw,unit=1,file=/r/v/uefi.vars ",
        ",bus=port0,bootindex=1 ",
        "readonly=on,file=/r/v/seed.img",
    ] {
        assert!(line.contains(part), "{part} is missing in {line}");
    }
}

#[test]
fn windows_gets_local_time_and_hyper_v() {
    let mut spec = spec();
    let line = |spec: &VmSpec| {
        arguments(
            spec,
            Accel::Kvm,
            &RuntimeRoot::new("/r").vm("v"),
            &Passed::default(),
            None,
            (7, 2),
            None,
        )
        .join(" ")
    };
    assert!(
        ["-uuid", "-rtc", "hv-"]
            .iter()
            .all(|part| !line(&spec).contains(part))
    );
    spec.machine.windows = true;
    assert!(line(&spec).contains("-cpu host,hv-relaxed,") && line(&spec).contains("-rtc base=localtime"));
}

/// The hardware of a running guest, as JSON with these keys besides.
fn running(keys: &str) -> Hardware {
    serde_json::from_str(&format!(r#"{{"version":[7,2],"buses":{{}},{keys}}}"#)).unwrap()
}

#[test]
fn a_running_windows_keeps_the_flags_of_its_start() {
    let mut spec = spec();
    (spec.machine.windows, spec.machine.nested) = (true, Some(false));
    let (dir, passed) = (RuntimeRoot::new("/r").vm("v"), Passed::default());
    let line = |running| arguments(&spec, Accel::Kvm, &dir, &passed, None, (7, 2), running);
    let processor = |line: Vec<String>| line.into_iter().skip_while(|word| word != "-cpu").nth(1).unwrap();

    let released = running(r#""machine":"pc-q35-7.2""#);
    assert!(!released.has_aligned_memory);
    assert_eq!(
        processor(line(Some(&released))),
        "host,hv-relaxed,hv-vapic,hv-spinlocks=0x1fff,hv-vpindex,hv-runtime,hv-time,hv-synic,hv-stimer"
    );

    let board = Board::new("pc-q35-7.2".into(), cpu::flags_in(&line(None)));
    let sent = serde_json::json!(Hardware {
        board,
        ..running(r#""machine":"""#)
    });
    assert!(sent.get("machine").is_none(), "an older node must refuse it");
    assert_eq!(serde_json::json!(released)["machine"], "pc-q35-7.2");
    let arrived: Hardware = serde_json::from_value(sent).unwrap();
    arrived.check().unwrap();
    assert_eq!(processor(line(Some(&arrived))), processor(line(None)));
    assert!(processor(line(None)).ends_with("vmx=off,svm=off"));

    let foreign = running(r#""machine_with_cpu_flags":["pc-q35-7.2",["hv-ipi,hv-passthrough"]]"#);
    assert!(foreign.check().unwrap_err().to_string().contains("upgrade it"));
}

#[test]
fn a_machine_that_is_filled_one_by_one_has_a_slot_for_every_device() {
    for first in 1..=VOLUMES_MAX {
        let volume = |number: usize| crate::VolumeSpec {
            name: format!("v{number}"),
            ..spec().volumes[0].clone()
        };
        let mut spec = spec();
        spec.volumes = (0..first).map(volume).collect();
        spec.cloud_init = toml::from_str("instance = 'i'").ok();
        let places = |spec: &VmSpec| {
            let layout = spec.layout();
            let all = layout.seed.iter().chain(&layout.nics[..1]).chain(&layout.disks);
            all.map(|&index| address(&layout, index)).collect::<Vec<_>>()
        };
        for number in first..VOLUMES_MAX {
            let before = places(&spec);
            let ports = root_ports(&spec.layout(), None).join(" ");
            spec = spec.changed(|spec| spec.volumes.push(volume(number)));
            assert!(places(&spec).starts_with(&before));
            assert!(ports.contains(&format!("id={},", last_port(&spec).unwrap())));
        }
        spec = spec.changed(|spec| spec.networks = vec![spec.networks[0].clone(); 4]);
        let (layout, mut all) = (spec.layout(), places(&spec));
        all.extend(layout.nics[1..].iter().map(|&index| address(&layout, index)));
        all.sort_unstable();
        assert_eq!(all, (1..=ADDRESS_MAX).collect::<Vec<_>>());
    }
}

#[test]
fn versions_are_parsed() {
    assert_eq!(
        parse_version("QEMU emulator version 7.2.22 (Debian 1:7.2+dfsg-7+deb12u18)"),
        (7, 2)
    );
    assert_eq!(parse_version("QEMU emulator version 10.0.3"), (10, 0));
    assert_eq!(parse_version("something else"), (0, 0));
}
