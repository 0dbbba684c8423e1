//! Imports of whole VMs, and their refusals.

use serde_json::{Value, json};
use unibody_harness::{each, program, skip, stdout, tool};

use super::common::{Cluster, vm, volume};

#[test]
fn an_import_brings_all_disks_or_leaves_nothing() {
    if let Err(why) = tool("qemu-img", "qemu-utils") {
        return skip(why);
    }
    let cluster = Cluster::start(2, "256M");
    cluster.shell(concat!(
        "cp '", env!("CARGO_MANIFEST_DIR"), "'/../tests/fuzz/corpus/vm_description/* .
        for n in 1 2; do head -c 2M /dev/urandom >$n.raw; qemu-img convert -O vmdk -o subformat=streamOptimized $n.raw erp-disk$n.vmdk; done
        tar cf erp.ova vmware.ovf erp-disk?.vmdk; tar cf one.ova vmware.ovf erp-disk1.vmdk; head -c 3M erp.ova >cut.ova
        cp erp.ova rotten.ova; dd if=1.raw of=rotten.ova bs=1K count=1 seek=3500 conv=notrunc
        qemu-img convert -O vmdk -o subformat=monolithicFlat 1.raw dc1.vmdk; cp erp-disk2.vmdk dc1_1.vmdk
        cp 1.raw vm-100-disk-0; qemu-img convert -O qcow2 2.raw vm-100-disk-1.qcow2
        sha256sum --tag erp-disk?.vmdk >vmware.mf; mkdir mixed; cp vmware.* erp-disk1.vmdk mixed; cp erp-disk1.vmdk mixed/erp-disk2.vmdk
        sed s,erp-disk2,mixed/erp-disk1, vmware.ovf >twins.ovf; tar cf twins.ova twins.ovf erp-disk1.vmdk mixed/erp-disk1.vmdk
        mkdir in; sed 's,dc1.vmdk,../&,' windows.vmx >in/up.vmx; cp proxmox.conf in; ln -s ../1.raw in/vm-100-disk-0"));
    let import = |file, flags: &[&str]| {
        cluster.try_run(
            1,
            &[&["vm", "import", &cluster.str(file), "--map-network=none"], flags].concat(),
        )
    };
    for (file, why) in [
        ("one.ova", "names 2 disks"),
        ("twins.ova", "have the same name"),
        ("cut.ova", "cut.ova"),
        ("rotten.ova", "erp-disk2.vmdk"),
        ("mixed/vmware.ovf", "erp-disk2.vmdk does not match"),
        ("in/up.vmx", "--map-disk scsi0:2="),
        ("in/proxmox.conf", "--map-disk scsi0="),
        ("1.raw", "vm create"),
    ] {
        let error = format!("{:#}", import(file, &[]).unwrap_err());
        assert!(error.contains(why), "{error}");
    }
    assert!(
        import(
            "proxmox.conf",
            &["--dry-run", "--map-disk=virtio1=none", "--json"]
        )
        .unwrap()
        .contains("the disk virtio1")
    );
    cluster.refuses(1, &["vm", "import", &cluster.str("erp.ova")], "--map-network");
    cluster.wait(1, "nothing is left", |status| {
        status["volumes"] == json!([]) && status["vms"] == json!([])
    });
    import("vmware.ovf", &["--name=loose"]).unwrap();
    cluster.run_after(1, &["vm", "delete", "loose", "--volumes"], "in use");
    for (file, name) in [("erp.ova", "erp"), ("windows.vmx", "dc1"), ("proxmox.conf", "db")] {
        import(file, &[]).unwrap();
        for (volume, source) in [(name.to_owned(), 1), (format!("{name}.disk2"), 2)] {
            cluster.run(
                1,
                &["volume", "export", &volume, &cluster.str("out.raw"), "--force"],
            );
            cluster.shell(&format!("cmp out.raw {source}.raw"));
        }
    }
    for (first, order) in [
        ("cdrom", json!(["cdrom", "disk:db"])),
        ("disk", json!(["disk:db"])),
    ] {
        cluster.run(1, &["vm", "set", "db", "--boot", first]);
        assert_eq!(
            cluster.json(1, &["vm", "show", "db"])["spec"]["boot"]["order"],
            order
        );
    }

    // The first piece of an upload shows what would be refused.
    let token = cluster.run(1, &["token", "create", "a", "--role=admin"]);
    cluster.shell("qemu-img create -f qcow2 big.qcow2 32G; truncate -s 100M big.qcow2 erp.ova");
    for (line, why) in [
        ("vm import erp.ova --map-network=none", "already"),
        ("vm import erp.ova --name=b --map-network=absent", "absent"),
        ("vm import erp.ova --name=b", "--map-network"),
        (
            "vm create b --image=big.qcow2 --disk-size=20G --cloud-init=off --network=none",
            "32 GiB",
        ),
    ] {
        let mut command = program();
        command
            .args(line.split(' '))
            .current_dir(cluster.str(""))
            .env("UNIBODY_API", cluster.address(1))
            .env("UNIBODY_TOKEN", token.trim());
        let output = command.output().unwrap();
        assert!(
            !output.status.success() && String::from_utf8_lossy(&output.stderr).contains(why),
            "{output:?}"
        );
    }
    let tasks = cluster.json(1, &["task", "list"]);
    assert!(each(&tasks).all(|task| task["received"] == 0), "{tasks}");
}

#[test]
fn a_dry_run_says_what_the_import_does_and_an_unpacked_ovf_is_its_ova() {
    if let Err(why) = tool("qemu-img", "qemu-utils") {
        return skip(why);
    }
    let cluster = Cluster::start(2, "256M");
    cluster.shell(concat!(
        "cp '", env!("CARGO_MANIFEST_DIR"), "'/../tests/fuzz/corpus/vm_description/* .
        for n in 1 2; do head -c 2M /dev/urandom >$n.raw; qemu-img convert -O vmdk -o subformat=streamOptimized $n.raw $n.vmdk; done
        qemu-img convert -O qcow2 1.raw 0a; cp 2.raw 0b; sed -i s,true./Del,false\\</Del, ovirt.ovf; tar cf ovirt.ova ovirt.ovf 0a 0b
        split -d -a 9 -b 1M 1.vmdk erp-disk1.vmdk.; gzip <2.vmdk >erp-disk2.vmdk; sha1sum --tag erp-disk* >vmware.mf
        tar cf vmware.ova vmware.ovf vmware.mf erp-disk*
        cp 0a copy.img; ln -s copy.img copy.qcow2; cp 1.raw vm-100-disk-0
        sed -i 's/^ostype.*/startup: order=3\\ncpulimit: 1.5/; s/size=8G/iops=500/' proxmox.conf"));
    let command = |line: &str| {
        let words = Vec::from_iter(line.split(' '));
        let mut command = cluster.command(1, &[&["vm", "import", "--map-network=none"], &words[..]].concat());
        command.current_dir(cluster.str(""));
        command
    };
    let import = |line: &str| stdout(&mut command(line));
    for file in ["ovirt.ovf", "ovirt.ova", "vmware.ovf", "vmware.ova"] {
        import(&format!("{file} --dry-run"));
        import(&format!("{file} --name={file}"));
        for (volume, source) in [(file.to_owned(), 1), (format!("{file}.disk2"), 2)] {
            cluster.run(
                1,
                &["volume", "export", &volume, &cluster.str("out.raw"), "--force"],
            );
            cluster.shell(&format!("cmp out.raw {source}.raw"));
        }
    }

    // A dry run that fails still has the plan, as one object.
    let refused = command("proxmox.conf --map-disk=virtio1=copy.img --copies=3 --dry-run --json")
        .output()
        .unwrap();
    let plan: Value = serde_json::from_slice(&refused.stdout).unwrap();
    let why = Vec::from_iter(each(&plan["refusals"]).map(Value::to_string));
    assert!(
        !refused.status.success() && why[0].contains("3 failure domains"),
        "{plan}"
    );
    assert!(
        why[1].contains("ends in .qcow2") && plan["disks"][0]["size"] == 2 << 20,
        "{plan}"
    );
    let line = "proxmox.conf --map-disk=virtio1=copy.qcow2";
    for said in [import(&format!("{line} --dry-run")), import(line)] {
        assert!(
            said.contains("disk scsi0: vm-100-disk-0 becomes volume db, 2 MiB, boots first\n"),
            "{said}"
        );
        assert!(
            said.contains("disk virtio1: copy.qcow2 becomes volume db.disk2, 2 MiB, "),
            "{said}"
        );
    }
    let status = cluster.status(1);
    assert_eq!(vm(&status, "db")["limit"]["cpu_percent"], 150);
    assert_eq!(volume(&status, "db.disk2")["limit"]["iops"], 500);

    // An operator's import is a task, which takes one file, and keeps no MACs.
    let token = cluster.run(1, &["token", "create", "o", "--role=operator"]);
    for (line, why) in [
        ("vmware.ovf --new-macs", Some("only names the files")),
        ("vmware.ova", Some("--new-macs")),
        ("vmware.ova --new-macs", None),
    ] {
        let mut command = program();
        command
            .args(["vm", "import", "--dry-run", "--map-network=default"])
            .args(line.split(' '));
        command
            .current_dir(cluster.str(""))
            .env("UNIBODY_API", cluster.address(1));
        let output = command.env("UNIBODY_TOKEN", token.trim()).output().unwrap();
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(
            why.map_or(output.status.success(), |why| said.contains(why)),
            "{line}: {said}"
        );
    }
}
