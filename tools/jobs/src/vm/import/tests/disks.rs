//! Tests of the disks that are refused by their headers, on each way in.

use std::process::Command;

use unibody_client::tasks::Upload;

use super::*;
use crate::image::{head, open_outgoing};

const KEYS: &str = "encryptionKeys=\"vmware:key/list/x\"\n";

struct Dir(tempfile::TempDir);

impl Dir {
    fn new() -> Self {
        Dir(tempfile::tempdir().unwrap())
    }

    fn path(&self, name: &str) -> String {
        self.0.path().join(name).display().to_string()
    }

    fn write(&self, name: &str, bytes: impl AsRef<[u8]>) {
        std::fs::write(self.path(name), bytes).unwrap();
    }

    fn sh(&self, script: &str) {
        let status = Command::new("sh")
            .args(["-ec", script])
            .current_dir(&self.0)
            .status();
        assert!(status.unwrap().success(), "{script}");
    }

    /// A VMDK of a descriptor with these lines, and a raw file.
    fn flat(&self, name: &str, lines: &str) {
        let text = format!("# Disk DescriptorFile\nCID=1\n{lines}RW 8 VMFS \"{name}-flat.vmdk\"\n");
        self.write(&format!("{name}.vmdk"), encoding_rs::WINDOWS_1252.encode(&text).0);
        self.write(&format!("{name}-flat.vmdk"), [7; 4096]);
    }

    /// What an import that is no VM's says.
    fn refusal(&self, name: &str) -> String {
        let opened = Import::open(Origin::Named(&self.path(name)), None, None, &Caller::default());
        opened.err().map(|why| format!("{why:#}")).unwrap_or_default()
    }

    /// The refusal of the dry run of a description or an OVA. The import has to have the same.
    fn vm_refusal(&self, name: &str, given: Option<&str>) -> Option<String> {
        let (from, caller) = (&self.path(name), &Caller::default());
        let [dry, real] = [true, false].map(|is_dry_run| {
            let job = ImportVm {
                is_dry_run,
                disks: BTreeMap::from_iter(given.map(|file| ("scsi0".into(), self.path(file)))),
                ..mapping_all()
            };
            let archive = parser(from)
                .is_none()
                .then(|| Archive::open(Origin::Named(from), caller).unwrap());
            let bytes = match &archive {
                Some(archive) => archive.description(caller).unwrap(),
                None => std::fs::read(from).unwrap(),
            };
            let parse = parser(from).unwrap_or(ovf::parse);
            let (vm, _, mut plan) = job.plan(parse, &bytes, from).unwrap();
            let open = |disk: &Disk, file: &str, reading: Reading<'_>| match &archive {
                Some(archive) => archive.disk(file, reading, caller),
                None => job.open_file(from, disk, &job.find(from, &vm, disk, file)?, reading, caller),
            };
            let error = job.open_disks(&vm, &mut plan, open, caller).err();
            assert!(error.is_none() || !is_dry_run);
            error
                .map(|why| format!("{why:#}"))
                .or(plan.refusals.into_iter().next())
        });
        assert_eq!(dry, real, "{name}");
        real
    }

    fn vmx(&self, disk: &str, lines: &str) -> Option<String> {
        let text = format!("{lines}memsize = 64\nscsi0:0.present = TRUE\nscsi0:0.fileName = \"{disk}\"");
        self.write("a.vmx", text);
        self.vm_refusal("a.vmx", None)
    }

    /// The refusals of `a.ovf` with this disk, and of its OVA with these files.
    fn package(&self, disk: &str, files: &str) -> [String; 2] {
        self.write(
            "a.ovf",
            text("virtualbox.ovf").replace("My%20Desk-disk001.vmdk", disk),
        );
        self.sh(&format!("tar cf a.ova a.ovf {files}"));
        ["a.ovf", "a.ova"].map(|name| self.vm_refusal(name, None).unwrap_or_default())
    }
}

/// A file of 4 MiB with these bytes at these offsets.
fn image(fields: &[(usize, &[u8])]) -> Vec<u8> {
    let mut bytes = vec![0; 4 << 20];
    for (at, field) in fields {
        bytes[*at..][..field.len()].copy_from_slice(field);
    }
    bytes
}

fn sparse(lines: &str) -> Vec<u8> {
    image(&[
        (0, b"KDMV"),
        (12, &[8]),
        (512, format!("{lines}CID=1\n").as_bytes()),
    ])
}

#[test]
fn an_encrypted_disk_is_refused_on_every_way_in() {
    let dir = Dir::new();
    let is_refused = |why: &str| assert!(why.contains("is encrypted"), "{why}");
    for lines in [
        KEYS,
        "ddb.iofilters = \"spm:vmwarevmcrypt\"\n",
        "encryption.keySafe = \"x\"\n",
    ] {
        dir.flat("a", lines);
        is_refused(&dir.vmx("a.vmdk", "").unwrap());
    }
    dir.write("s.vmdk", sparse(KEYS));
    dir.write("q.qcow2", image(&[(0, b"QFI\xfb\0\0\0\x03"), (35, &[2])]));
    dir.write("v.vdi", image(&[(64, b"\x7f\x10\xda\xbe")]));
    dir.write(
        "v.vbox",
        "<V><HardDisk location='C:\\VMs\\v.vdi'><Property name='CRYPT/KeyStore'/></HardDisk></V>",
    );
    dir.write("e.ovf", "<Envelope><EncryptionSection/></Envelope>");
    dir.sh("gzip -k s.vmdk a-flat.vmdk; tar cf s.ova s.vmdk; tar cf a.tar a.vmdk a-flat.vmdk; tar cf e.ova e.ovf a-flat.vmdk");
    for name in
        "a.vmdk a-flat.vmdk a-flat.vmdk.gz s.vmdk s.vmdk.gz s.ova a.tar#2 e.ova q.qcow2 v.vdi".split(' ')
    {
        is_refused(&dir.refusal(name));
    }
    for (disk, files) in [
        ("s.vmdk", "s.vmdk"),
        ("s.vmdk.gz", "s.vmdk.gz"),
        ("a-flat.vmdk", "a.vmdk a-flat.vmdk"),
    ] {
        dir.package(disk, files).iter().for_each(|why| is_refused(why));
    }
    // Before an upload, and at its first piece.
    for name in ["a.vmdk", "a-flat.vmdk", "s.vmdk", "v.vdi"] {
        is_refused(
            &open_outgoing(&dir.path(name), None, &Caller::default())
                .unwrap_err()
                .to_string(),
        );
    }
    let bytes = |name| std::fs::read(dir.path(name)).unwrap();
    for name in ["a.vmdk", "s.vmdk", "s.ova", "q.qcow2"] {
        let upload = Upload {
            file: name.into(),
            size: 4 << 20,
            fingerprint: String::new(),
        };
        is_refused(
            &head::check(&upload, None, None, &bytes(name), &Caller::default())
                .unwrap_err()
                .to_string(),
        );
    }
    is_refused(
        &head::description("s.ova", &bytes("s.ova"))
            .unwrap_err()
            .to_string(),
    );
}

#[test]
fn a_vm_that_is_encrypted_only_for_its_tpm_has_plain_disks() {
    let dir = Dir::new();
    dir.flat("a", "ddb.iofilters = \"spm\"\n");
    let lines = "vmx.encryptionType = \"partial\"\nencryption.keySafe = \"x\"\nencryption.data = \"y\"\n";
    assert_eq!(dir.vmx("a-flat.vmdk", lines), None);
}

#[test]
fn a_descriptor_names_its_parts_in_its_encoding() {
    let dir = Dir::new();
    dir.flat("Büro", "encoding=\"windows-1252\"\n");
    let why = dir.refusal("Büro.vmdk");
    assert!(why.is_empty() || why.contains("needs qemu-img"), "{why}");
}

#[test]
fn a_dry_run_refuses_what_the_import_refuses() {
    let dir = Dir::new();
    dir.flat("snapshot", "parentCID=1234\n");
    dir.flat("lone", "");
    dir.write("clone.qcow2", image(&[(0, b"QFI\xfb\0\0\0\x03"), (15, &[1])]));
    dir.sh("rm lone-flat.vmdk; gzip -k clone.qcow2");
    for (disk, why) in [
        ("snapshot.vmdk", "snapshots"),
        ("lone.vmdk", "lone-flat.vmdk is missing"),
        ("clone.qcow2", "only what changed"),
        ("clone.qcow2.gz", "only what changed"),
        ("absent.vmdk", "--map-disk scsi0:0=PATH"),
    ] {
        assert!(dir.vmx(disk, "").unwrap().contains(why), "{disk}");
    }
    dir.sh("split -d -a 9 -b 1M clone.qcow2 cut.qcow2.");
    for why in dir.package("cut.qcow2", "cut.qcow2.*") {
        assert!(why.contains("only what changed"), "{why}");
    }
    dir.sh("rm cut.qcow2.000000001");
    assert!(
        dir.vm_refusal("a.ovf", None)
            .unwrap()
            .contains("a chunk of cut.qcow2 is missing")
    );
}

#[test]
fn a_checkpoint_is_refused_with_its_remedy() {
    let dir = Dir::new();
    let flags = b"\x37\x67\xa1\xca\x36\xfa\x43\x4d\xb3\xb6\x33\xf0\xaa\x44\xe7\x6b\0\0\x01\0";
    let table = 2 << 20;
    dir.write("a.avhdx", "vhdxfile");
    dir.write(
        "b.vhdx",
        image(&[
            (0, b"vhdxfile"),
            (table, b"metadata"),
            (table + 32, flags),
            (table + 65540, &[2]),
        ]),
    );
    dir.write(
        "c.vhd",
        image(&[((4 << 20) - 512, b"conectix"), ((4 << 20) - 449, &[4])]),
    );
    dir.write("d.vdi", image(&[(64, b"\x7f\x10\xda\xbe"), (76, &[4])]));
    for (name, remedy) in [
        ("a.avhdx", "merges"),
        ("b.vhdx", "merges"),
        ("c.vhd", "merges"),
        ("d.vdi", "OVA"),
    ] {
        assert!(dir.refusal(name).contains(remedy), "{}", dir.refusal(name));
    }
}

#[test]
fn the_import_of_a_vm_advises_only_its_own_flags() {
    let dir = Dir::new();
    dir.write("a.conf", "scsi0: local:1/a.qcow2");
    for (name, head, advice) in [
        ("a.img", &b"QFI\xfb"[..], "ends in .qcow2"),
        ("a.vhd", b"QFI\xfb", "ends in .qcow2"),
        ("a", b"vhdxfile", "ends in .vhdx"),
        ("a", b"data", "ends in .raw"),
        ("a.raw", b"PK\x03\x04", "qemu-img convert -f raw"),
    ] {
        dir.write(name, head);
        let why = dir.vm_refusal("a.conf", Some(name)).unwrap();
        assert!(
            why.contains(advice) && why.contains("--map-disk scsi0=") && !why.contains("--format"),
            "{why}"
        );
        assert!(dir.refusal(name).contains("--format"), "{name}");
    }
    dir.write("b.img", b"QFI\xfb");
    for why in dir.package("b.img", "b.img") {
        assert!(
            why.contains("--map-disk vmdisk1=") && !why.contains("--format"),
            "{why}"
        );
    }
}
