//! Tests of the descriptions in the corpus of the fuzz target.

mod disks;
mod settings;

use proptest::prelude::*;
use proptest::sample::Index;

use super::*;

const FILES: [&str; 4] = ["vmware.ovf", "virtualbox.ovf", "windows.vmx", "proxmox.conf"];

fn text(file: &str) -> String {
    std::fs::read_to_string(format!(
        "{}/../../tests/fuzz/corpus/vm_description/{file}",
        env!("CARGO_MANIFEST_DIR")
    ))
    .unwrap()
}

/// An import that connects all cards.
fn mapping_all() -> ImportVm {
    let mut import = ImportVm::default();
    import.choices.networks.insert("*".into(), "default".into());
    import
}

fn read(file: &str, bytes: &[u8]) -> Result<(Description, VmSpec, ImportPlan)> {
    mapping_all().plan(parser(file).unwrap(), bytes, file)
}

fn facts(file: &str) -> [String; 4] {
    let (vm, spec, plan) = read(file, text(file).as_bytes()).unwrap();
    let disks = vm
        .disks
        .iter()
        .zip(&spec.volumes)
        .map(|(disk, volume)| format!("{} {:?}", disk.file.as_ref().unwrap(), volume.bus));
    let nics = spec
        .networks
        .iter()
        .zip(&plan.networks)
        .map(|(nic, old)| format!("{old} {} {:?}", nic.mac.as_ref().unwrap(), nic.model));
    let flags = [
        (spec.boot.uefi, " uefi"),
        (spec.boot.secure, " secure"),
        (spec.boot.tpm.is_some(), " tpm"),
        (spec.machine.windows, " windows"),
        (!spec.freeze, " thawed"),
    ];
    let flags = String::from_iter(flags.into_iter().filter_map(|(is, word)| is.then_some(word)));
    [
        format!(
            "{} {} {} {:.18}{flags}",
            spec.name,
            spec.vcpus,
            spec.memory.0 >> 20,
            spec.machine.uuid.unwrap()
        ),
        Vec::from_iter(disks.chain(nics)).join(", "),
        spec.notes,
        plan.dropped.join("; "),
    ]
}

#[test]
fn each_vm_keeps_its_hardware_and_lists_what_it_loses() {
    assert_eq!(
        FILES.map(facts),
        [
            [
                "erp 2 384 03020142-0504-0706",
                "erp-disk1.vmdk Sata, erp-disk2.vmdk Sata, VM Network 00:50:56:ab:cd:ef Vmxnet3",
                "Büro <b> & 倉庫",
                "Floppy drive 1"
            ],
            [
                "My-Desk 1 2048 42010203-0405-0607 uefi",
                "My Desk-disk001.vmdk Sata, NAT 08:00:27:01:02:03 E1000e",
                "My Desk",
                "sound; Secure Boot, if it was on; the network card 82540EM, which becomes an e1000e"
            ],
            [
                "dc1 4 8192 03020142-0504-0706 uefi secure tpm windows",
                "dc1.vmdk Sata, dc1_1.vmdk Sata, VM Network 00:50:56:01:02:03 E1000e",
                "Büro\n\"east\"",
                "serial0"
            ],
            [
                "db 4 4096 42010203-0405-0607 uefi secure thawed",
                "local-lvm:vm-100-disk-0 Sata, local:100/vm-100-disk-1.qcow2 Virtio, vmbr0.20 bc:24:11:01:02:03 Virtio",
                "Büro",
                "serial of smbios1; cipassword; firewall=1 of net0; the snapshot [old]"
            ],
        ]
    );
}

#[test]
fn no_card_is_connected_that_is_unmapped_or_was_unplugged() {
    let unplugged = [
        (
            "<rasd:ResourceType>10<",
            "<rasd:AutomaticAllocation>false</rasd:AutomaticAllocation><rasd:ResourceType>10<",
        ),
        ("<Adapter ", "<Adapter cable='false' "),
        (
            "ethernet0.present",
            "ethernet0.startConnected = \"FALSE\"\nethernet0.present",
        ),
        ("firewall=1", "link_down=1"),
    ];
    for (file, (old, new)) in FILES.into_iter().zip(unplugged) {
        let parse = parser(file).unwrap();
        let (_, spec, plan) = ImportVm::default()
            .plan(parse, text(file).as_bytes(), file)
            .unwrap();
        assert!(
            spec.networks.is_empty() && plan.refusals[0].contains("--map-network"),
            "{file}"
        );
        let (_, spec, plan) = read(file, text(file).replace(old, new).as_bytes()).unwrap();
        assert!(
            spec.networks.is_empty() && plan.dropped.concat().contains("disconnected"),
            "{file}"
        );
    }
}

#[test]
fn only_a_windows_that_is_frozen_for_snapshots_is_warned_of_full_backups() {
    let is_warned = |file: &str, text: String| {
        let warnings = read(file, text.as_bytes()).unwrap().2.warnings;
        warnings.iter().any(|warning| warning.contains("VssOption"))
    };
    assert_eq!(
        FILES.map(|file| is_warned(file, text(file))),
        [false, false, true, false]
    );
    let thawed = text(FILES[3]).replace("ostype: l26", "ostype: win11");
    assert!(!is_warned(FILES[3], thawed));
}

#[test]
fn a_description_is_read_as_editors_save_it() {
    for file in FILES {
        let (plain, plan) = (text(file).replace("倉庫", ""), |bytes: &[u8]| {
            read(file, bytes).unwrap().2
        });
        let marked = format!("\u{feff}{}", plain.replace('\n', "\r\n"));
        let wide = Vec::from_iter(marked.encode_utf16().flat_map(u16::to_le_bytes));
        for bytes in [marked.as_bytes(), plain.replace('\n', "\r").as_bytes(), &wide] {
            assert_eq!(plan(bytes), plan(plain.as_bytes()), "{file}");
        }
    }
}

#[test]
fn a_damaged_description_is_refused_with_its_cause() {
    for (file, old, new, why) in [
        (0, "<Envelope", "<!DOCTYPE a [<!ENTITY b 'c'>]><Envelope", "DTD"),
        (0, "2^20", "2^99", "unknown unit"),
        (0, "disk/vmdisk2", "disk/other", "does not describe it"),
        (0, "</Envelope>", "<VirtualSystem/></Envelope>", "one by one"),
        (2, "\"8192\"", "\"18446744073709551615\"", "impossible"),
        (2, "\"dc1\"", "\"dc1", "line 3"),
        (0, "<Name>", "<EncryptionSection/><Name>", "encrypted"),
        (0, "\"bios\"", "\"coreboot\"", "firmware"),
        (3, "cores: 2", "cores: 200", "400 CPUs"),
        (3, "cores: 2", "cores: -1", "not a number"),
        (3, "ovmf", "ovmf.", "firmware"),
        (3, "bios", "rootfs", "container"),
    ] {
        let error = format!(
            "{:#}",
            read(FILES[file], text(FILES[file]).replace(old, new).as_bytes()).unwrap_err()
        );
        assert!(error.contains(why), "{new}: {error}");
    }
}

#[test]
fn an_appliance_gets_the_default_size_of_an_empty_disk_and_names_its_cd() {
    let item = |kind, of| {
        format!("<Item><ResourceType>{kind}</ResourceType><HostResource>{of}</HostResource></Item>")
    };
    let ovf = format!(
        "<E><File id='a' href='tools.iso'/><Disk diskId='a' capacity='${{a}}' capacityAllocationUnits='byte * 2^30'/>
        <VirtualSystem><Property key='a' value='3'/>{}{}</VirtualSystem></E>",
        item(17, "ovf:/disk/a"),
        item(15, "ovf:/file/a")
    );
    let vm = ovf::parse(&ovf).unwrap();
    assert_eq!((&vm.disks[0].file, vm.disks[0].size), (&None, 3 << 30));
    assert!(vm.dropped[0].starts_with("the CD-ROM tools.iso"));
}

#[test]
fn long_values_are_not_multiplied() {
    let long = "ü".repeat(1 << 20);
    let ovf = text(FILES[0])
        .replace("erp-disk1.vmdk", &format!("a{long}"))
        .replace("Floppy drive 1", &long);
    let (vm, ..) = read(FILES[0], ovf.as_bytes()).unwrap();
    assert_eq!(vm.disks[0].file.as_ref().unwrap().len(), 1023);
    assert_eq!(vm.dropped[0].len(), 1024);
    for file in &FILES[2..] {
        let padded = |times| read(file, format!("{}#{}", text(file), long.repeat(times)).as_bytes());
        padded(1).unwrap();
        assert!(format!("{:#}", padded(2).unwrap_err()).contains("more than 4 MiB"));
    }
}

#[test]
fn only_the_generated_cloud_init_drive_of_proxmox_is_no_disk() {
    for (file, is_disk) in [
        ("local:100/vm-100-cloudinit.qcow2", false),
        ("local-lvm:vm-100-cloudinit", false),
        ("local-lvm:cloudinit", false),
        ("local:100/ubuntu-cloudinit.qcow2", true),
        ("nfs-cloudinit:100/vm-100-disk-0.qcow2", true),
    ] {
        let text = text(FILES[3]).replace("local-lvm:vm-100-disk-0", file);
        let (vm, ..) = read(FILES[3], text.as_bytes()).unwrap();
        assert_eq!(vm.disks.len(), 1 + usize::from(is_disk), "{file}");
    }
}

#[test]
fn the_file_of_a_disk_that_is_left_out_is_not_taken_for_another() {
    let dir = tempfile::tempdir().unwrap();
    for name in [
        "erp-disk1.vmdk",
        "dc1.vmdk",
        "old.vmdk",
        "vm-100-disk-1.qcow2",
        "vm-100-disk-2",
    ] {
        std::fs::write(dir.path().join(name), "").unwrap();
    }
    for (file, old, new, left_out) in [
        (0, "erp-disk2.vmdk", "far/erp-disk1.vmdk", Some("vmdisk1")),
        (2, "dc1_1.vmdk", "/far/dc1.vmdk", Some("scsi0:2")),
        (2, "dc1_1.vmdk", "/far/old.vmdk", None),
        (3, "ostype: l26", "unused0: nas:100/vm-100-disk-1.qcow2", None),
        (3, "local:100/vm-100-disk-1.qcow2", "ceph:vm-100-disk-2", None),
    ] {
        let import = ImportVm {
            disks: BTreeMap::from_iter(left_out.map(|key| (key.into(), "none".into()))),
            ..ImportVm::default()
        };
        let (path, text) = (dir.path().join(FILES[file]), text(FILES[file]).replace(old, new));
        let from = path.to_str().unwrap();
        let (vm, ..) = import.plan(parser(from).unwrap(), text.as_bytes(), from).unwrap();
        let disk = vm.disks.last().unwrap();
        let error = import
            .find(from, &vm, disk, disk.file.as_ref().unwrap())
            .unwrap_err();
        assert!(error.to_string().contains("has the same name"), "{new}: {error}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn no_change_of_words_breaks_a_parser(
        file in 0..FILES.len(),
        changes in prop::collection::vec((any::<[Index; 2]>(), "(|[0-9]{1,21}|.{1,5}|[|%][0-9A-F]{2}|&#[0-9]{1,3};)"), 1..5),
    ) {
        let text = text(FILES[file]);
        let mut words = Vec::from_iter(text.as_bytes().chunk_by(|a, b| a.is_ascii_alphanumeric() && b.is_ascii_alphanumeric()));
        for ([at, other], word) in &changes {
            *at.get_mut(&mut words) = if word.is_empty() { words[other.index(words.len())] } else { word.as_bytes() };
        }
        fuzz_description(&words.concat());
    }
}
