//! Tests of what an import keeps, and of what it says where it guesses.

use unibody_vmm_adapter::spec::{Bus, NicModel};

use super::*;

/// The plan for a file of the corpus with some changes.
fn changed(file: &str, changes: &[(&str, &str)]) -> (VmSpec, ImportPlan) {
    let text = changes.iter().fold(text(file), |text, (old, new)| {
        assert!(text.contains(old), "{old}");
        text.replace(old, new)
    });
    let (_, spec, plan) = mapping_all()
        .plan(parser(file).unwrap(), text.as_bytes(), file)
        .unwrap();
    (spec, plan)
}

fn says(plan: &ImportPlan, words: &str) -> bool {
    plan.warnings.iter().any(|warning| warning.contains(words))
}

#[test]
fn a_boot_disk_is_named_by_the_description_or_said_to_be_a_guess() {
    let hdd = "bios.hddOrder = \"scsi0:10\"\nnumvcpus";
    for (file, changes, boots, advice) in [
        (
            "windows.vmx",
            &[("scsi0:10", "ide1:1")][..],
            "dc1_1.vmdk",
            Some("vm set dc1 --boot disk:dc1.disk2"),
        ),
        ("windows.vmx", &[("numvcpus", hdd)], "dc1_1.vmdk", None),
        (
            "vmware.ovf",
            &[],
            "erp-disk1.vmdk",
            Some("boots from erp-disk1.vmdk"),
        ),
        ("virtualbox.ovf", &[], "My Desk-disk001.vmdk", None),
        ("ovirt.ovf", &[], "0b", None),
        ("xen.ovf", &[], "b.vhd", None),
        (
            "proxmox.conf",
            &[("order=scsi0", "order=virtio1")],
            "local:100/vm-100-disk-1.qcow2",
            None,
        ),
        (
            "proxmox.conf",
            &[("order=scsi0;", "order=")],
            "local-lvm:vm-100-disk-0",
            Some("--boot"),
        ),
    ] {
        let plan = changed(file, changes).1;
        let first = plan.disks.iter().filter(|disk| disk.boots);
        assert_eq!(
            Vec::from_iter(first.map(|disk| disk.file.as_ref().unwrap())),
            [boots]
        );
        assert_eq!(
            says(&plan, advice.unwrap_or("--boot")),
            advice.is_some(),
            "{plan:?}"
        );
    }
}

#[test]
fn a_firmware_is_named_by_the_description_or_said_to_be_a_guess() {
    let unnamed = ("key=\"firmware\"", "key=\"other\"");
    let of_vmware = ("<Name>", "<VirtualSystemType>vmx-10</VirtualSystemType><Name>");
    for (file, changes, uefi, secure, is_guess) in [
        ("ovirt.ovf", &[][..], true, true, false),
        (
            "ovirt.ovf",
            &[("Type>3</Bios", "Type>2</Bios")],
            true,
            false,
            false,
        ),
        (
            "ovirt.ovf",
            &[("Type>3</Bios", "Type>1</Bios")],
            false,
            false,
            false,
        ),
        (
            "ovirt.ovf",
            &[("Type>3</Bios", "Type>9</Bios")],
            false,
            false,
            true,
        ),
        ("xen.ovf", &[], true, true, false),
        ("xen.ovf", &[(";firmware=uefi", "")], false, false, false),
        ("vmware.ovf", &[("\"bios\"", "\"EFI\"")], true, false, false),
        ("vmware.ovf", &[unnamed], false, false, true),
        ("vmware.ovf", &[unnamed, of_vmware], false, false, false),
    ] {
        let (spec, plan) = changed(file, changes);
        let found = (spec.boot.uefi, spec.boot.secure, says(&plan, "--uefi on"));
        assert_eq!(found, (uefi, secure, is_guess), "{file} {changes:?}");
    }
}

#[test]
fn other_guesses_are_said() {
    let plan = changed(
        "vmware.ovf",
        &[("<rasd:VirtualQuantity>2</rasd:VirtualQuantity>", "")],
    )
    .1;
    assert!(says(&plan, "vm set erp --cpus") && !says(&changed("vmware.ovf", &[]).1, "--cpus"));
    let is_garbled = |file| {
        let bytes = encoding_rs::WINDOWS_1252
            .encode(
                &text(file)
                    .replace("倉庫", "")
                    .replace(".encoding = \"UTF-8", ".encoding = \"windows-1252"),
            )
            .0
            .into_owned();
        says(&read(file, &bytes).unwrap().2, "encoding")
    };
    assert_eq!(["vmware.ovf", "windows.vmx"].map(is_garbled), [true, false]);
}

#[test]
fn a_name_in_any_script_stays_readable() {
    for (old, new) in [
        ("Müller & Söhne (ERP)", "Muller-Sohne-ERP"),
        ("Mu\u{308}ller Straße", "Muller-Strasse"),
        ("Пользователь 1", "Polzovatel-1"),
        ("Ubuntu 64 位", "Ubuntu-64-Wei"),
        ("(?)", "windows"),
    ] {
        let (spec, _) = changed("windows.vmx", &[("\"dc1\"", &format!("\"{old}\""))]);
        assert!(spec.name == new && spec.notes.starts_with(old), "{}", spec.name);
    }
}

#[test]
fn the_settings_of_proxmox_are_kept_or_listed() {
    let with = |lines, disk, nic| {
        let changes = [("ostype: l26", lines), ("size=8G", disk), ("firewall=1", nic)];
        let (spec, plan) = changed("proxmox.conf", &changes);
        let dropped = plan
            .dropped
            .iter()
            .filter(|what| !what.contains("smbios") && !what.contains("[old]"));
        let dropped = Vec::from_iter(dropped.map(String::as_str)).join("; ");
        (spec, plan, dropped)
    };
    let lines = "startup: order=3,up=30\ncpulimit: 1.5\ncpu: EPYC-Rome,flags=+aes\nvmgenid: 1";
    let (spec, plan, dropped) = with(lines, "iops=500,mbps=2.5,iops_rd=9,ro=1", "rate=12.5");
    assert_eq!((spec.order, spec.cpu.as_deref()), (Some(3), Some("EPYC-Rome")));
    assert!(spec.generation_id && spec.volumes[1].readonly && says(&plan, "EPYC-Rome"));
    assert_eq!((plan.limit.cpu_percent, plan.limit.network), (150, 25 << 19));
    assert_eq!(
        (plan.disks[1].limit.iops, plan.disks[1].limit.bandwidth),
        (500, 5 << 19)
    );
    assert_eq!(
        dropped,
        "up=30 of startup; flags=+aes of cpu; cipassword; iops_rd=9 of virtio1"
    );

    let lines = "startup: 7\ncpulimit: 0.01\ncpu: x86-64-v2-AES\nnet1: virtio,bridge=vmbr1";
    let (spec, plan, dropped) = with(lines, "iops=5", "rate=12.5");
    assert_eq!((spec.order, spec.cpu), (Some(7), None));
    assert_eq!((plan.limit, plan.disks[1].limit), Default::default());
    assert_eq!(
        dropped,
        "cpulimit: 0.01; the processor model x86-64-v2-AES; cipassword; rate=12.5 of net0; iops=5 of virtio1"
    );
}

#[test]
fn the_settings_of_other_hypervisors_are_kept() {
    let lines = "vhv.enable = \"TRUE\"\nrtc.diffFromUTC = 0\nsched.scsi0:2.throughputCap = \"800\"\nsched.cpu.max = 900\nnumvcpus";
    let (spec, plan) = changed("windows.vmx", &[("numvcpus", lines)]);
    assert_eq!(
        (spec.machine.nested, spec.machine.time_zone.as_deref()),
        (Some(true), Some("UTC"))
    );
    assert!(plan.disks[0].limit.iops == 800 && plan.dropped[0].contains("900 MHz"));
    assert!(!says(&plan, "Hyper-V") && says(&changed("windows.vmx", &[]).1, "Hyper-V"));

    let (spec, _) = changed("ovirt.ovf", &[]);
    assert!(spec.protected && spec.boot.tpm.is_some());
    assert_eq!(
        (spec.volumes[0].bus, spec.networks[0].model),
        (Bus::Virtio, NicModel::Virtio)
    );
    let (spec, _) = changed("xen.ovf", &[]);
    assert_eq!(spec.order, Some(2));
    assert_eq!(spec.boot.order, ["cdrom", "disk:xen.disk2", "disk"]);
}

#[test]
fn disks_of_an_ovf_follow_the_addresses_of_their_controllers() {
    let controllers = "<Item><Address>1</Address><InstanceID>8</InstanceID><ResourceType>6</ResourceType></Item>
        <Item><Address>0</Address><InstanceID>9</InstanceID><ResourceType>6</ResourceType></Item><vmw:Config ovf:required=\"false\" vmw:key=\"uuid\"";
    let changes = [
        ("<vmw:Config ovf:required=\"false\" vmw:key=\"uuid\"", controllers),
        (
            "vmdisk2</rasd:HostResource><rasd:Parent>3",
            "vmdisk2</rasd:HostResource><rasd:Parent>8",
        ),
        (
            "vmdisk1</rasd:HostResource><rasd:Parent>3",
            "vmdisk1</rasd:HostResource><rasd:Parent>9",
        ),
    ];
    assert_eq!(changed("vmware.ovf", &changes).1.disks[0].key, "vmdisk1");
}

#[test]
fn an_old_ovf_may_have_any_prefix() {
    let changes = [
        ("<VirtualSystem ", "<Content type=\"env:VirtualSystem_Type\" "),
        ("</VirtualSystem>", "</Content>"),
    ];
    assert_eq!(changed("vmware.ovf", &changes), changed("vmware.ovf", &[]));
}
