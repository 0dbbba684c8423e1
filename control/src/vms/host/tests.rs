//! Tests of definitions, and of VMs whose processes are not those of real VMMs.

use super::*;

const TEXT: &str = r#"
    name = "web1"
    memory = "1G"
    [boot]
    kernel = "/boot/vmlinuz"
    [[volumes]]
    name = "root"
"#;

#[test]
fn each_key_that_reaches_a_node_is_a_privilege() {
    let privileges = |keys: &str| {
        let (_, kept) = check(&format!(
            "name = 'a'\nmemory = '1G'\nvolumes = [{{ name = 'a' }}]\n{keys}"
        ))
        .unwrap();
        Definition::parse(&kept).unwrap().privileges().len()
    };
    assert_eq!(
        privileges("boot = { kernel = '/dev/unibody-guest', cmdline = 'x' }\nnetworks = [{ network = 'n' }]"),
        0
    );
    for keys in [
        "serial_log = '/f'",
        "boot.kernel = '/f'",
        "boot = { kernel = '/dev/unibody-guest', initramfs = '/f' }",
        "boot.firmware.qemu = '/f'",
        "boot.firmware.cloud-hypervisor = '/f'",
        "networks = [{ tap = 't' }]",
        "networks = [{ network = 'n', mac = '52:54:00:00:00:01' }]",
        "networks = [{ network = 'n' }]\npublish = ['22']",
    ] {
        assert_eq!(privileges(keys), 1, "{keys}");
    }
}

/// The code block of a document that starts with this line.
fn example(document: &str, first: &str) -> String {
    let lines = document.lines().skip_while(|line| line.trim() != first);
    let block = lines.take_while(|line| line.is_empty() || line.starts_with("    "));
    block.collect::<Vec<_>>().join("\n")
}

#[test]
fn the_documented_example_is_a_vm_and_has_every_field() {
    let text = example(include_str!("../../../../docs/using/vms.md"), "name = \"web1\"");
    let spec = |text: &str| {
        let (_, definition) = host().check(text).unwrap();
        serde_json::from_str::<Definition>(&definition).unwrap()
    };
    let Definition { vmm, spec: one } = spec(&text);
    assert!(vmm.is_some() && one.serial_log.is_some() && one.networks[0].mac.is_some());
    assert!(one.boot.initramfs.is_some() && one.boot.cmdline.is_some());
    let other = text.replace("# firmware", "firmware");
    let is_kernel = |line: &&str| {
        ["kernel", "initramfs", "cmdline"]
            .iter()
            .any(|key| line.trim().starts_with(key))
    };
    let other: Vec<_> = other.lines().filter(|line| !is_kernel(line)).collect();
    let firmware = spec(&other.join("\n")).spec.boot.firmware.unwrap();
    assert!(firmware.qemu.is_some() && firmware.cloud_hypervisor.is_some());
    // On a node by itself the same file needs the socket.
    let alone = VmSpec::parse(&text.replace("# socket", "socket")).unwrap();
    assert_eq!(alone.vmm, vmm);
    // This fails to compile when a field is added: the example needs it too.
    let VmSpec {
        name: _,
        vcpus: _,
        memory: _,
        accelerator: _,
        vmm: _,
        serial_log: _,
        cpu,
        nodes,
        apart,
        order,
        balance,
        ha,
        stay_off,
        display,
        free_page_reporting,
        cdroms,
        publish,
        boot: _,
        machine: _,
        cloud_init,
        volumes: _,
        networks: _,
        notes,
        tags,
        protected,
        agent,
        freeze,
        freeze_as_full_backup,
        generation_id,
        cdrom_drive,
    } = one;
    assert!(
        !notes.is_empty()
            && !tags.is_empty()
            && protected
            && agent
            && !freeze
            && generation_id
            && cdrom_drive
    );
    assert!(!ha && display && free_page_reporting && !cdroms.is_empty() && !publish.is_empty());
    assert!(cpu.is_some() && !nodes.is_empty() && apart.is_some() && order.is_some() && !balance);
    assert!(stay_off == Some(false) && freeze_as_full_backup);
    let cloud_init = cloud_init.unwrap();
    assert!(cloud_init.password.is_some() && cloud_init.user_data.is_some());
}

fn host() -> Host {
    Host::new(RuntimeRoot::new("/nonexistent"))
}

#[test]
fn a_definition_says_what_a_vm_needs() {
    let (needs, definition) = host().check(&format!("vmm = \"qemu\"\n{TEXT}")).unwrap();
    assert_eq!(
        (needs.name.as_str(), needs.memory, needs.volumes),
        ("web1", 1 << 30, vec!["root".to_owned()])
    );
    let Definition { vmm, .. } = serde_json::from_str(&definition).unwrap();
    assert_eq!(vmm, Some(VmmKind::Qemu.name()));
}

#[test]
fn the_vmm_of_choice_goes_before_the_one_in_the_file() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("vm.toml");
    std::fs::write(&file, format!("vmm = \"cloud-hypervisor\"\n{TEXT}")).unwrap();
    for (chosen, wanted) in [
        (None, VmmKind::CloudHypervisor.name()),
        (Some(VmmKind::Qemu.name()), VmmKind::Qemu.name()),
    ] {
        let (name, text) = unibody_client::definition::from_file(&file, chosen).unwrap();
        let (needs, kept) = host().check(&text).unwrap();
        let Definition { vmm, .. } = serde_json::from_str(&kept).unwrap();
        assert_eq!((name, vmm), (needs.name, Some(wanted)));
    }
}

#[test]
fn vms_and_volumes_are_called_by_one_rule() {
    use unibody_state::{NAME_BYTES_MAX, is_name};
    let long = ["n".repeat(NAME_BYTES_MAX), "n".repeat(NAME_BYTES_MAX + 1)];
    let names = [
        "a", "9", "a.b_c-D", &long[0], &long[1], "", "-a", ".a", "a b", "ä", "a/b",
    ];
    for name in names {
        for known in ["web1", "root"] {
            let text = TEXT.replace(&format!("\"{known}\""), &format!("\"{name}\""));
            assert_ne!(text, TEXT);
            assert_eq!(host().check(&text).is_ok(), is_name(name), "{text}");
        }
    }
}

#[test]
fn what_only_one_node_would_understand_is_refused() {
    let socket = format!("{TEXT}socket = \"/run/x.sock\"");
    assert!(
        host()
            .check(&socket)
            .unwrap_err()
            .contains("leave out the socket")
    );
    let relative = TEXT.replace("/boot", "boot");
    let error = host().check(&relative).unwrap_err();
    assert!(error.contains("absolute path"), "{error}");
    assert!(host().check("vmm = 7").unwrap_err().contains("vmm"));
    assert!(host().check(&format!("{TEXT}speed = 3")).is_err());
}

#[test]
fn a_definition_keeps_what_is_changed_about_a_vm() {
    let (_, definition) = host().check(TEXT).unwrap();
    let volume = unibody_client::vm_control::VmVolume {
        volume: "data".into(),
        readonly: true,
        queues: None,
    };
    let add = VmChange::AddVolume(volume);
    let (needs, definition) = host().amend(&definition, &add).unwrap();
    assert_eq!(needs.volumes, ["root", "data"]);
    let twice = host().amend(&definition, &add).unwrap_err();
    assert!(twice.contains("two volumes"), "{twice}");
    let (_, definition) = host().amend(&definition, &VmChange::Vmm("qemu".into())).unwrap();
    let (needs, definition) = host()
        .amend(&definition, &VmChange::RemoveVolume("root".into()))
        .unwrap();
    assert_eq!(needs.volumes, ["data"]);
    let Definition { vmm, spec } = serde_json::from_str(&definition).unwrap();
    assert_eq!(
        (vmm, spec.volumes[0].readonly),
        (Some(VmmKind::Qemu.name()), true)
    );
    assert!(
        host()
            .amend(&definition, &VmChange::Vmm("/bin/xen".into()))
            .is_err()
    );
}

#[test]
fn a_vm_is_not_renamed_away_from_its_uefi_variables() {
    let rename = |boot: &str| {
        let (_, definition) = host()
            .check(&TEXT.replace("kernel = \"/boot/vmlinuz\"", boot))
            .unwrap();
        host().amend(&definition, &VmChange::Rename("shop".into()))
    };
    assert!(
        rename("uefi = true")
            .unwrap_err()
            .contains("would lose its UEFI variables")
    );
    assert_eq!(
        rename("uefi = true\nvariables = \"web1.uefi\"").unwrap().0.name,
        "shop"
    );
}

#[test]
fn a_disk_keeps_its_serial_number_and_no_other_gets_it() {
    let (_, first) = host().check(TEXT).unwrap();
    let rename = |json: &str, old: &str, new: &str| {
        let change = VmChange::RenameVolume(old.into(), new.into());
        host().amend(json, &change).unwrap().1
    };
    let renamed = rename(&first, "root", "old");
    assert_eq!(host().defined_disk(&renamed, "old").serial.unwrap(), "root");
    assert_eq!(rename(&renamed, "old", "root"), first);

    let volume = unibody_client::vm_control::VmVolume {
        volume: "root".into(),
        readonly: false,
        queues: None,
    };
    let refused = host().amend(&renamed, &VmChange::AddVolume(volume)).unwrap_err();
    assert!(refused.contains("could mistake volume root"), "{refused}");

    let (_, file) = host().check(&TEXT.replace("root", "old")).unwrap();
    let [mut file, before] = [file, renamed].map(|json| Definition::parse(&json).unwrap());
    file.complete(Some(&before.spec), unibody_state::FORMAT);
    assert_eq!(file.spec.volumes[0].serial(), "root", "a file without the key");
}

#[test]
fn a_volume_that_is_added_has_as_many_queues_as_the_others() {
    let queues_of = |text: &str, asked| {
        let (_, definition) = host().check(text).unwrap();
        let volume = unibody_client::vm_control::VmVolume {
            volume: "data".into(),
            readonly: false,
            queues: asked,
        };
        let (_, definition) = host().amend(&definition, &VmChange::AddVolume(volume))?;
        let Definition { spec, .. } = serde_json::from_str(&definition).unwrap();
        Ok::<_, String>(spec.volumes.last().unwrap().queues)
    };
    let four = format!("vcpus = 4{TEXT}queues = 4");
    assert_eq!(queues_of(TEXT, None), Ok(1));
    assert_eq!(queues_of(&four, None), Ok(4));
    assert_eq!(queues_of(&four, Some(2)), Ok(2));
    assert!(queues_of(TEXT, Some(2)).is_err(), "more than it has virtual CPUs");
}

#[test]
fn a_vm_whose_state_can_not_be_read_is_in_nobody_elses_way() {
    let dir = tempfile::tempdir().unwrap();
    let host = Host::new(RuntimeRoot::new(dir.path()));
    // A directory in place of the file.
    std::fs::create_dir_all(dir.path().join("m/state")).unwrap();
    std::fs::write(dir.path().join("m/vm.toml"), "").unwrap();
    assert!(host.find("m").is_err());
    std::fs::create_dir_all(dir.path().join("n")).unwrap();
    std::fs::write(dir.path().join("n/vm.toml"), "").unwrap();
    assert_eq!(host.running(), Ok(vec!["m".to_owned()]), "it may run");
}

/// Nodes of the last release refuse unknown keys.
#[test]
fn a_definition_without_new_keys_is_stored_as_before() {
    let text = format!("{TEXT}[[networks]]\ntap = 't'\n");
    let (needs, definition) = host().check(&text).unwrap();
    let released = concat!(
        r#"{"vmm":null,"spec":{"name":"web1","vcpus":1,"memory":"1G","accelerator":"auto","#,
        r#""boot":{"kernel":"/boot/vmlinuz"},"volumes":[{"name":"root","socket":"/0","queues":1}],"#,
        r#""networks":[{"tap":"t"}]}}"#
    );
    assert_eq!(
        (definition.as_str(), needs.format),
        (released, unibody_state::FORMAT_SERVED)
    );
    let nic = |key| format!("{TEXT}[[networks]]\nnetwork = 'n'\n{key}");
    assert!(
        host()
            .check(&nic("allow = ['ssh']"))
            .unwrap_err()
            .starts_with("networks.allow: \"ssh\"")
    );
}

#[test]
fn a_machine_says_what_it_lacks() {
    if VmmKind::Qemu.adapter(host().root).probe().is_err() {
        return eprintln!("SKIPPED a_machine_says_what_it_lacks: it needs qemu");
    }
    let lacks = |text: &str| host().lacks(&host().check(text).unwrap().1).join("; ");
    let fit = TEXT.replace("/boot/vmlinuz", "/dev/null");
    assert_eq!(lacks(&fit), "");
    for (text, missing) in [
        (fit.replace("/dev/null", "/no/kernel"), "/no/kernel"),
        (format!("serial_log = '/no/dir/log'{fit}"), "/no/dir"),
        (format!("{fit}[[networks]]\ntap = 'no-such-tap'"), "no-such-tap"),
        (
            format!("vmm = 'cloud-hypervisor'\ncdroms = ['c']{fit}"),
            "cloud-hypervisor",
        ),
    ] {
        assert!(lacks(&text).contains(missing), "{text}: {}", lacks(&text));
    }
}

#[test]
fn a_vm_does_not_start_without_its_volumes() {
    let (_, definition) = host().check(TEXT).unwrap();
    let error = host().start(&definition, &[], &[], 0).unwrap_err();
    assert!(error.contains("volume root"), "{error}");
}
