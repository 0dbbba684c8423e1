//! Images as hypervisors and clouds write them, and as downloads damage them.

use std::fs::File;
use std::io::Read;
use std::os::unix::fs::FileExt;
use std::process::{Command, Stdio};

use unibody_harness::stdout;

use super::{node, tool};
use crate::node::common::{Node, Place, fails, program, runs};
use crate::node::places::Loop;

const MIB: usize = 1 << 20;

/// A node, and `d.raw` with 3 MiB that do not compress.
struct Scene {
    node: Node,
    place: Place,
    disk: Vec<u8>,
}

impl Scene {
    fn new() -> Self {
        let (place, mut seed) = (Place::new(), 1u64);
        let mut disk = vec![0; 3 * MIB];
        disk.fill_with(|| {
            seed = seed.wrapping_mul(0x5851_f42d_4c95_7f2d);
            (seed >> 56) as u8
        });
        std::fs::write(place.path("d.raw"), &disk).unwrap();
        let node = node(&place);
        Scene { node, place, disk }
    }

    fn sh(&self, script: &str) {
        let dir = self.place.path("");
        stdout(Command::new("sh").args(["-ec", script]).current_dir(dir));
    }

    /// What an import says, and the content of its volume unless it is refused.
    fn import(&self, from: &str, more: &[&str]) -> (String, Option<Vec<u8>>) {
        let run = |arguments: &[&str]| {
            let mut command = program();
            command.args(arguments).args(["--control", "state/control.sock"]);
            command.current_dir(self.place.path("")).output().unwrap()
        };
        let create = [
            "volume", "create", "v", "--copies", "1", "--socket", "v.sock", "--from", from,
        ];
        let done = run(&[&create[..], more].concat());
        let content = done.status.success().then(|| {
            let content = run(&["volume", "export", "v", "-"]).stdout;
            self.node.wait("the export has ended", |_| {
                let output = run(&["volume", "delete", "v"]);
                let is_in_use = String::from_utf8_lossy(&output.stderr).contains("is in use");
                assert!(output.status.success() || is_in_use, "{output:?}");
                !is_in_use
            });
            content
        });
        (String::from_utf8(done.stderr).unwrap(), content)
    }

    fn imports(&self, from: &str, more: &[&str]) {
        let (said, content) = self.import(from, more);
        assert!(
            said.is_empty() && content.as_ref() == Some(&self.disk),
            "{from}: {said}"
        );
    }

    fn refuses(&self, from: &str, text: &str) {
        let (said, content) = self.import(from, &[]);
        assert!(content.is_none() && said.contains(text), "{from}: {said}");
    }
}

#[test]
fn archives_are_read_in_all_forms_and_checked_against_their_manifests() {
    let scene = Scene::new();
    scene.sh(
        "qemu-img convert -O vmdk -o subformat=streamOptimized d.raw d.vmdk; qemu-img create -f vmdk other.vmdk 1M
        echo '<Envelope/>' >d.ovf; gzip -k1 d.vmdk; split -d -a 9 -b 1M d.vmdk.gz d.vmdk.gz.
        sha256sum --tag d.vmdk >d.mf; sha512sum --tag d.vmdk.gz >>d.mf; sha1sum --tag d.vmdk.gz.0* >c.mf
        tar --format=pax -cf pax.ova d.ovf d.mf d.vmdk; tar --format=ustar -cf gzip.ova d.ovf d.vmdk.gz d.mf
        tar -cf chunks.ova d.ovf c.mf d.vmdk.gz.0*; tar -cf two.ova d.ovf other.vmdk d.vmdk
        tar -cf gap.ova d.ovf c.mf d.vmdk.gz.00000000[012]; head -c 3000000 pax.ova >short.ova
        cp pax.ova holed.ova; dd if=/dev/zero of=holed.ova bs=4k seek=300 count=1 conv=notrunc
        cp d.raw disk.raw; truncate -s 4M disk.raw; tar --format=oldgnu -Sczf cloud.tar.gz disk.raw",
    );
    for from in ["pax.ova", "gzip.ova", "chunks.ova", "two.ova#2", "two.ova#d.vmdk"] {
        scene.imports(from, &[]);
    }
    assert!(scene.import("cloud.tar.gz", &[]).1 == Some([&scene.disk[..], &[0; MIB]].concat()));
    scene.refuses("two.ova", "#2 (d.vmdk)");
    scene.refuses("gap.ova", "d.vmdk.gz.000000003 is missing");
    scene.refuses("short.ova", "ends within d.vmdk");
    scene.refuses("holed.ova", "does not match the checksum");
    // The list of so many holes takes more room than the end that is cut off.
    let sparse = File::create(scene.place.path("holes.raw")).unwrap();
    (0..500).for_each(|at| sparse.write_all_at(&[1; 4096], at * 16384).unwrap());
    scene.sh("tar --format=oldgnu -b 1 -Scf holes.tar holes.raw; truncate -s -8K holes.tar");
    scene.refuses("holes.tar", "ends within holes.raw");
}

#[test]
fn a_fixed_vhd_is_read_as_it_is_whatever_its_guest_has_written() {
    let mut scene = Scene::new();
    scene.sh(
        "qemu-img create -f vpc inner.vhd 1M; dd if=inner.vhd of=d.raw conv=notrunc
        qemu-img convert -f raw -O vpc -o subformat=fixed,force_size=on d.raw d.vhd",
    );
    scene.disk = std::fs::read(scene.place.path("d.raw")).unwrap();
    scene.imports("d.vhd", &[]);
}

#[test]
fn a_vmdk_in_several_files_is_read_whole_or_not_at_all() {
    let scene = Scene::new();
    scene.sh(
        r#"qemu-img convert -O vmdk -o subformat=monolithicFlat d.raw f.vmdk; head -c 1M d.raw >first.raw
        qemu-img convert -O vmdk -o subformat=twoGbMaxExtentSparse first.raw s.vmdk
        printf '# Disk DescriptorFile\r\nRW 2048 SPARSE "s-s001.vmdk"\r\nRW 4096 FLAT "f-flat.vmdk" 2048\r\n' >both.vmdk
        ln -s d.raw link.vmdk; sed s/f-flat/link/ f.vmdk >linked.vmdk"#,
    );
    for from in ["f.vmdk", "f-flat.vmdk", "both.vmdk"] {
        scene.imports(from, &[]);
    }
    scene.sh(
        "qemu-img create -f vmdk -o subformat=twoGbMaxExtentSparse,zeroed_grain=on holes.vmdk 2049M; truncate -s 2049M holes.raw
        for at in 4k 40M 2047M; do for file in holes.vmdk holes.raw; do qemu-io -f ${file#*.} -c \"write -P 7 $at 1100k\" -c 'write -z 64k 64k' $file; done; done",
    );
    let (socket, from) = (scene.place.str("h.sock"), scene.place.str("holes.vmdk"));
    scene.node.run(&[
        "volume", "create", "h", "--copies", "1", "--socket", &socket, "--from", &from,
    ]);
    super::check_content(&scene.place, &scene.node, "h", &scene.place.str("holes.raw"));
    scene.refuses("s-s001.vmdk", "one part of a disk");
    scene.refuses("linked.vmdk", "is a link");
    scene.sh("truncate -s -512 s-s001.vmdk");
    scene.refuses("both.vmdk", "incomplete");
    scene.sh("truncate -s -512 f-flat.vmdk; rm s-s001.vmdk");
    scene.refuses("f.vmdk", "incomplete");
    scene.refuses("s.vmdk", "s-s001.vmdk is missing");
}

#[test]
fn an_image_that_is_cut_off_is_refused_without_force() {
    let scene = Scene::new();
    for (name, how) in [
        ("a.qcow2", "qcow2"),
        ("b.qcow2", "qcow2 -c"),
        ("a.vmdk", "vmdk"),
        ("b.vmdk", "vmdk -o subformat=streamOptimized"),
        ("a.vhd", "vpc -o force_size=on"),
        ("a.vhdx", "vhdx -o block_size=1M"),
        ("a.vdi", "vdi"),
    ] {
        scene.sh(&format!("qemu-img convert -O {how} d.raw {name}"));
        scene.imports(name, &[]);
        let file = File::options().write(true).open(scene.place.path(name)).unwrap();
        let len = file.metadata().unwrap().len();
        for cut in [
            len - 100,
            len - 4096,
            len - 100_000,
            len / 2,
            262_150,
            65_536,
            1024,
        ] {
            file.set_len(cut).unwrap();
            let (said, content) = scene.import(name, &[]);
            let is_right = content.is_none_or(|content| content == scene.disk);
            assert!(is_right, "{name} with {cut} of {len} bytes: {said}");
        }
    }
    scene.sh("mkfs.ext4 -q fs.raw 4M; xorriso -as mkisofs -o a.iso d.raw; truncate -s 2M fs.raw a.iso; gzip -1 <d.raw >packed.img");
    for from in ["fs.raw", "a.iso"] {
        scene.refuses(from, "cut off");
        let (said, content) = scene.import(from, &["--force"]);
        assert!(said.contains("cut off") && content.is_some(), "{from}: {said}");
    }
    scene.refuses("packed.img", "gzip");
    scene.sh("qemu-img convert -O qcow2 fs.raw fs.qcow2");
    scene.refuses("fs.qcow2", "cut off");
}

#[test]
fn an_image_is_refused_while_qemu_may_write_it_or_a_snapshot_depends_on_it() {
    let scene = Scene::new();
    scene.sh("qemu-img convert -O vmdk d.raw erp.vmdk; qemu-img create -f vmdk -b erp.vmdk -F vmdk erp-000001.vmdk");
    scene.refuses("erp.vmdk", "erp-000001.vmdk depends on it");
    assert!(scene.import("erp.vmdk", &["--force"]).1.as_ref() == Some(&scene.disk));

    let open = |flags: &[&str]| {
        let mut qemu = Command::new("qemu-io");
        qemu.args(flags).args(["-f", "raw", &scene.place.str("d.raw")]);
        let mut qemu = qemu.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        // It prompts once it has the file, and ends with its input.
        qemu.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        qemu
    };
    let mut reader = open(&["-r"]);
    scene.imports("d.raw", &[]);
    reader.wait().unwrap();
    let mut writer = open(&[]);
    scene.refuses("d.raw", "is locked");
    writer.wait().unwrap();
}

#[test]
fn the_programs_that_parse_an_image_can_write_no_file() {
    let scene = Scene::new();
    scene.sh(
        r#"qemu-img convert -O qcow2 d.raw d.qcow2; gzip -1 d.qcow2; chmod 600 d.qcow2.gz; chmod 755 .; mkdir -m 755 bin
        for name in qemu-img gzip; do
            printf '#!/bin/sh\n[ $(ulimit -f) = 0 -a $(id -u) != 0 ] && exec %s "$@"\n' $(command -v $name) >bin/$name
            chmod 755 bin/$name
        done"#,
    );
    let path = format!("{}:{}", scene.place.str("bin"), std::env::var("PATH").unwrap());
    let line = "volume create v --copies 1 --socket v.sock --from d.qcow2.gz --control state/control.sock";
    stdout(
        program()
            .args(line.split(' '))
            .env("PATH", path)
            .current_dir(scene.place.path("")),
    );
}

#[test]
fn a_benchmark_overwrites_no_imported_data_without_force() {
    let scene = Scene::new();
    let (socket, raw) = (scene.place.str("w.sock"), scene.place.str("d.raw"));
    scene.node.run(&[
        "volume", "create", "w", "--copies", "1", "--socket", &socket, "--from", &raw,
    ]);
    std::fs::write(scene.place.path("job"), "[a]\nrw=trim\n").unwrap();
    for load in [
        &["--fill"][..],
        &["--rw", "randrw"],
        &["--job", &scene.place.str("job")],
    ] {
        assert!(fails(&[&["bench", &socket], load].concat()).contains("--force"));
    }
    scene
        .node
        .run(&["volume", "export", "w", &scene.place.str("out.raw")]);
    scene.sh("cmp out.raw d.raw");
    let small = [
        "--rw",
        "randwrite",
        "--bs",
        "512",
        "--runtime",
        "0.1",
        "--ramp",
        "0",
    ];
    for load in [&["--fill", "--force"][..], &small, &["--fill", "--seed", "7"]] {
        runs(&[&["bench", &socket], load].concat());
    }
}

#[test]
fn a_vhd_keeps_its_size_in_both_directions() {
    let scene = Scene::new();
    let socket = scene.place.str("w.sock");
    let raw = scene.place.str("d.raw");
    scene.node.run(&[
        "volume", "create", "w", "--copies", "1", "--socket", &socket, "--from", &raw,
    ]);
    for (name, format) in [("a.vhd", "vhd"), ("azure.vhd", "vhd-fixed"), ("a.vmdk", "vmdk")] {
        scene.node.run(&[
            "volume",
            "export",
            "w",
            &scene.place.str(name),
            "--format",
            format,
        ]);
        scene.imports(name, &[]);
    }
    scene.sh(r#"grep -a 'SPARSE "a.vmdk"' a.vmdk"#);
    // Azure's footer has its own creator, and a geometry that is rounded down.
    let file = File::options()
        .read(true)
        .write(true)
        .open(scene.place.path("azure.vhd"))
        .unwrap();
    let mut footer = [0; 512];
    file.read_exact_at(&mut footer, 3 * MIB as u64).unwrap();
    footer[28..32].copy_from_slice(b"wa\0\0");
    footer[56..60].copy_from_slice(&[0, 90, 4, 17]);
    footer[64..68].fill(0);
    let sum: u32 = footer.iter().map(|byte| u32::from(*byte)).sum();
    footer[64..68].copy_from_slice(&(!sum).to_be_bytes());
    file.write_all_at(&footer, 3 * MIB as u64).unwrap();
    scene.imports("azure.vhd", &[]);
}

#[test]
fn a_block_device_or_a_named_pipe_is_imported() {
    let scene = Scene::new();
    scene.sh("mkfifo pipe.raw; timeout 120 dd if=d.raw of=pipe.raw >/dev/null 2>&1 &");
    scene.imports("pipe.raw", &[]);
    scene.sh("qemu-img convert -O qcow2 d.raw d.qcow2");
    let devices = ["d.raw", "d.qcow2"].map(|name| Loop::new(&scene.place.str(name)));
    let [Some(raw), Some(qcow2)] = &devices else {
        return eprintln!("SKIPPED the import of a block device: it needs loop devices");
    };
    scene.imports(&raw.0, &[]);
    scene.refuses(&qcow2.0, "--format qcow2");
    scene.imports(&qcow2.0, &["--format", "qcow2"]);
}

#[test]
fn an_export_reads_only_where_there_is_data() {
    let scene = Scene::new();
    let (model, socket) = (scene.place.str("model.raw"), scene.place.str("v.sock"));
    let file = File::create(&model).unwrap();
    for at in [0, (1 << 29) - 70_000, (1 << 30) + 4096 - scene.disk.len() as u64] {
        file.write_all_at(&scene.disk, at).unwrap();
    }
    let create = [
        "volume", "create", "v", "--copies", "1", "--socket", &socket, "--from", &model,
    ];
    scene.node.run(&create);
    scene.node.run(&["volume", "resize", "v", "--size", "+1G"]);
    file.set_len((2 << 30) + 4096).unwrap();
    for format in ["raw", "qcow2"] {
        let out = scene.place.str(&format!("out.{format}"));
        scene.node.run(&["volume", "export", "v", &out]);
        tool("qemu-img", &["compare", "-f", format, "-F", "raw", &out, &model]);
    }
    assert_eq!(
        scene.place.path("out.raw").metadata().unwrap().len(),
        (2 << 30) + 4096
    );
    let read = scene.node.status()["volumes"][0]["counters"]["bytes_read"]
        .as_u64()
        .unwrap();
    assert!(read < 512 << 20, "{read} bytes were read");
    assert!(!scene.node.run(&["snapshot", "list", "v"]).contains("export"));

    // A clone has the data of its base, and a pipe gets the holes too.
    scene.node.run(&["volume", "clone", "v", "c"]);
    scene
        .node
        .run(&["volume", "attach", "c", "--socket", &scene.place.str("c.sock")]);
    let unibody = unibody_harness::program_path().display().to_string();
    scene.sh(&format!(
        "'{unibody}' volume export c - --control state/control.sock | cmp - model.raw"
    ));
}
