//! Imports disk images to volumes and exports them. `qemu-img` and the programs of libnbd check the results.

mod forms;
mod nbd;

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{Read, Write};
use std::net::TcpListener;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::os::unix::net::UnixStream;
use std::process::{Command, Stdio};
use std::time::Duration;

use unibody_harness::{each, stdout};

use super::common::{Node, Place, program, serve};

const SIZE: u64 = 60 << 20;

/// A node with enough space for some images.
fn node(place: &Place) -> Node {
    let disk = place.disk("disk.img", "2G");
    serve(place, &[&disk], &[])
}

/// A raw disk image with data in some places. Its size is a multiple of a sector, but not of a block.
fn raw(place: &Place) -> String {
    let path = place.str("disk.raw");
    let file = File::create(&path).unwrap();
    for (number, at) in [0, 70_000, 30 << 20, 31 << 20, (50 << 20) - 3]
        .into_iter()
        .enumerate()
    {
        let data: Vec<_> = (0..300_000u32)
            .map(|byte| (byte / 7) as u8 ^ number as u8)
            .collect();
        file.write_all_at(&data, at).unwrap();
    }
    file.set_len(SIZE + 512).unwrap();
    path
}

fn tool(program: &str, args: &[&str]) -> String {
    stdout(Command::new(program).args(args))
}

/// Creates a volume from an image, and checks that it has the same content as `original`.
fn import(place: &Place, node: &Node, name: &str, from: &[&str], original: &str) {
    let socket = place.str(&format!("{name}.sock"));
    let create = ["volume", "create", name, "--copies", "1", "--socket", &socket];
    node.run(&[&create[..], from].concat());
    check_content(place, node, name, original);
}

/// Exports a volume, and checks that it has the same content as `original`.
fn check_content(place: &Place, node: &Node, name: &str, original: &str) {
    let out = place.str("out.raw");
    node.run(&["volume", "export", name, &out, "--force"]);
    tool("qemu-img", &["compare", "-f", "raw", "-F", "raw", &out, original]);
}

#[test]
fn images_of_all_formats_can_be_imported_and_exported() {
    let place = Place::new();
    let (node, raw) = (node(&place), raw(&place));
    import(&place, &node, "raw", &["--from", &raw], &raw);
    let again = [
        "volume",
        "create",
        "raw",
        "--from",
        &raw,
        "--socket",
        &place.str("again.sock"),
    ];
    node.refuses(&again, "already");
    for (format, driver) in [
        ("qcow2", "qcow2"),
        ("vmdk", "vmdk"),
        ("vhdx", "vhdx"),
        ("vhd", "vpc"),
    ] {
        let image = place.str(&format!("a.{format}"));
        // Without `force_size`, `qemu-img` rounds the size of a VHD to a disk geometry.
        let options: &[&str] = if format == "vhd" {
            &["-o", "force_size=on"]
        } else {
            &[]
        };
        let convert = ["convert", "-f", "raw", "-O", driver, &raw, &image];
        tool("qemu-img", &[&convert[..], options].concat());
        import(&place, &node, format, &["--from", &image], &raw);
        let back = place.str(&format!("b.{format}"));
        node.run(&["volume", "export", format, &back]);
        tool("qemu-img", &["compare", "-f", driver, "-F", "raw", &back, &raw]);
        node.run(&["volume", "delete", format]);
    }
    let (ova, iso) = (ova(&place, "a.vmdk"), place.str("a.iso"));
    import(&place, &node, "ova", &["--from", &ova], &raw);
    node.run(&["volume", "delete", "ova"]);
    tool("xorriso", &["-as", "mkisofs", "-o", &iso, &raw]);
    import(&place, &node, "iso", &["--from", &iso], &iso);
    node.run(&["volume", "delete", "iso"]);
    // Neither the exported file nor the volume takes space for zeros.
    let room = |path: &str| std::fs::metadata(path).unwrap().blocks() * 512;
    assert!(room(&place.str("out.raw")) < 4 << 20);
    node.wait("only the data of one volume takes space", |status| {
        let bytes = |field: &str| status["disks"][0][field].as_u64().unwrap();
        bytes("capacity") - bytes("free") < 4 << 20
    });
    assert_eq!(node.terminate(), Some(0));
}

/// Packs a VMDK from the test directory into an OVA.
fn ova(place: &Place, vmdk: &str) -> String {
    let ova = place.str("a.ova");
    tool("tar", &["-cf", &ova, "-C", &place.str(""), vmdk]);
    ova
}

#[test]
fn images_can_be_compressed_piped_or_downloaded() {
    let place = Place::new();
    let (node, raw) = (node(&place), raw(&place));
    for (pack, end) in [("gzip", "gz"), ("xz", "xz"), ("zstd", "zst"), ("bzip2", "bz2")] {
        let packed = format!("{raw}.{end}");
        let output = Command::new(pack)
            .args(["-1", "-c", &raw])
            .stdout(File::create(&packed).unwrap())
            .status();
        assert!(output.unwrap().success());
        import(&place, &node, end, &["--from", &packed], &raw);
        node.run(&["volume", "delete", end]);
    }
    let qcow2 = place.str("a.qcow2");
    tool("qemu-img", &["convert", "-O", "qcow2", &raw, &qcow2]);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/a.qcow2?x=1", listener.local_addr().unwrap());
    let image = std::fs::read(&qcow2).unwrap();
    let server = std::thread::spawn(move || {
        let (mut client, _) = listener.accept().unwrap();
        assert!(client.read(&mut [0; 4096]).unwrap() > 0);
        write!(
            client,
            "HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n",
            image.len()
        )
        .unwrap();
        client.write_all(&image).unwrap();
    });
    import(&place, &node, "web", &["--from", &url], &raw);
    server.join().unwrap();

    let control = place.str("state/control.sock");
    let piped = |name: &str, size: &str| {
        let mut command = program();
        command.args([
            "volume", "create", name, "--copies", "1", "--from", "-", "--format", "raw", "--size", size,
        ]);
        command.args(["--socket", &place.str("piped.sock"), "--control", &control]);
        let output = command.stdin(File::open(&raw).unwrap()).output().unwrap();
        (output.status.success(), String::from_utf8(output.stderr).unwrap())
    };
    let (fits, said) = piped("small", "20M");
    assert!(!fits && said.contains("a larger size"), "{said}");
    assert!(piped("piped", "61M").0);
    let mut export = program();
    export.args(["volume", "export", "piped", "-", "--control", &control]);
    let piped = export.output().unwrap().stdout;
    let original = std::fs::read(&raw).unwrap();
    assert!(piped.len() == 61 << 20 && piped.starts_with(&original));
    let status = node.status();
    let names: BTreeSet<_> = each(&status["volumes"])
        .filter_map(|volume| volume["name"].as_str())
        .collect();
    assert_eq!(
        names,
        ["piped", "web"].into(),
        "the failed import must leave no volume"
    );
    assert_eq!(node.terminate(), Some(0));
}

#[test]
fn a_failed_import_leaves_no_volume() {
    let place = Place::new();
    let node = node(&place);
    let create = [
        "volume",
        "create",
        "v",
        "--copies",
        "1",
        "--socket",
        &place.str("v.sock"),
        "--from",
    ];
    let refused = |image: &str, more: &[&str]| node.fails(&[&create[..], &[image], more].concat());

    let secret = place.str("secret");
    std::fs::write(&secret, [b'x'; 1 << 16]).unwrap();
    let image = place.str("a.qcow2");
    tool(
        "qemu-img",
        &["create", "-f", "qcow2", "-b", &secret, "-F", "raw", &image],
    );
    assert!(refused(&image, &[]).contains("another image"));
    let options = format!("data_file={secret}.2");
    tool(
        "qemu-img",
        &["create", "-f", "qcow2", "-o", &options, &image, "1M"],
    );
    assert!(refused(&image, &[]).contains("another file"));

    let vmdk = place.str("a.vmdk");
    tool(
        "qemu-img",
        &[
            "create",
            "-f",
            "vmdk",
            "-o",
            "subformat=monolithicFlat",
            &vmdk,
            "1M",
        ],
    );
    let outside = std::fs::read_to_string(&vmdk)
        .unwrap()
        .replace("a-flat.vmdk", &secret);
    std::fs::write(&vmdk, outside).unwrap();
    for descriptor in [ova(&place, "a.vmdk"), vmdk] {
        let said = refused(&descriptor, &[]);
        assert!(said.contains("other file"), "{said}");
    }

    // Truncate the image, so that its tables point beyond its end.
    tool("qemu-img", &["convert", "-O", "qcow2", &raw(&place), &image]);
    let file = File::options().write(true).open(&image).unwrap();
    file.set_len(file.metadata().unwrap().len() / 2).unwrap();
    assert!(refused(&image, &[]).contains("incomplete"));
    assert!(refused(&place.str("none.raw"), &[]).contains("none.raw"));
    assert!(refused(&raw(&place), &["--size", "1M"]).contains("does not fit"));

    let mut command = program();
    command.args(create).args([
        "-",
        "--format",
        "raw",
        "--size",
        "100M",
        "--control",
        &place.str("state/control.sock"),
    ]);
    let mut import = command
        .stdin(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut pipe = import.stdin.take().unwrap();
    pipe.write_all(&[7; 5 << 20]).unwrap();
    node.wait("the volume is created", |status| {
        status["volumes"][0]["name"] == "v"
    });
    let pid = rustix::process::Pid::from_child(&import);
    rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
    drop(pipe);
    let output = import.wait_with_output().unwrap();
    let said = String::from_utf8(output.stderr).unwrap();
    assert!(!output.status.success() && said.contains("interrupted"), "{said}");
    assert_eq!(node.status()["volumes"].as_array().unwrap().len(), 0);
    assert_eq!(node.terminate(), Some(0));
}

#[test]
fn nbd_clients_can_use_a_volume() {
    let place = Place::new();
    let (node, raw) = (node(&place), raw(&place));
    import(&place, &node, "v", &["--from", &raw], &raw);
    let device = place.str("v.sock");
    node.refuses(
        &["volume", "export", "v", &device, "--force"],
        "is not a regular file",
    );
    let socket = place.str("nbd.sock");
    let control = place.str("state/control.sock");
    let serve = |more: &[&str]| {
        let export = ["volume", "export", "v", "--nbd", &socket, "--control", &control];
        Node::spawn(&[&export[..], more].concat(), ["--control", &control])
    };
    let (server, uri) = serve(&[]);
    let uri = uri.trim();
    // After a client that sends garbage, the next one must be served.
    let mut stranger = UnixStream::connect(&socket).unwrap();
    stranger.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
    stranger.write_all(&[0xff; 1000]).unwrap();
    stranger.read_to_end(&mut Vec::new()).ok();
    let info = tool("nbdinfo", &["--json", uri]);
    let info: serde_json::Value = serde_json::from_str(&info).unwrap();
    let export = &info["exports"][0];
    assert_eq!(
        (export["export-size"].as_u64(), export["is_read_only"].as_bool()),
        (Some(SIZE + 4096), Some(true))
    );
    // `nbdcopy` skips ranges that are reported as zeros, so its copy differs if they have data.
    let map: Vec<serde_json::Value> =
        serde_json::from_str(&tool("nbdinfo", &["--map", "--json", uri])).unwrap();
    assert!(
        [0, 3]
            .iter()
            .all(|status| map.iter().any(|range| range["type"] == *status)),
        "{map:?}"
    );
    tool("qemu-img", &["compare", "-f", "raw", "-F", "raw", uri, &raw]);
    let copy = place.str("copy.raw");
    tool("nbdcopy", &[uri, &copy]);
    tool("qemu-img", &["compare", "-f", "raw", "-F", "raw", &copy, &raw]);
    let refused = Command::new("qemu-io")
        .args(["-f", "raw", "-c", "write 0 4k", uri])
        .output()
        .unwrap();
    assert!(!refused.status.success());
    // A stalled client must not prevent the server from exiting.
    let mut silent = UnixStream::connect(&socket).unwrap();
    silent.read_exact(&mut [0; 18]).unwrap();
    assert_eq!(server.terminate(), Some(0));
    drop(silent);
    assert!(!place.path("nbd.sock").exists());

    let (server, _) = serve(&["--writable"]);
    // A durable write is answered although the request to disconnect follows it at once.
    let request = |flags: u8, kind: u8, len: u32| {
        [
            &[0x25, 0x60, 0x95, 0x13, 0, flags, 0, kind][..],
            &[0; 16],
            &len.to_be_bytes(),
        ]
        .concat()
    };
    let greeting = b"\0\0\0\x03IHAVEOPT\0\0\0\x01\0\0\0\0".to_vec();
    let (mut client, mut answers) = (UnixStream::connect(&socket).unwrap(), Vec::new());
    client
        .write_all(&[greeting, request(1, 1, 512), vec![5; 512], request(0, 2, 0)].concat())
        .unwrap();
    client.read_to_end(&mut answers).unwrap();
    assert_eq!(answers[28..], [&[0x67, 0x44, 0x66, 0x98][..], &[0; 12]].concat());
    // The commands are a long write, a FUA write, a zeroing and a discard.
    let commands = [
        "write -P 5 0 30M",
        "write -f -P 6 512 1k",
        "write -z 40M 15M",
        "discard 0 4M",
        "flush",
        "read -P 5 4M 20M",
    ];
    let commands = commands.iter().flat_map(|command| ["-c", command]);
    tool(
        "qemu-io",
        &["-f", "raw"]
            .into_iter()
            .chain(commands)
            .chain([uri])
            .collect::<Vec<_>>(),
    );
    assert_eq!(server.terminate(), Some(0));
    let file = File::options().write(true).open(&raw).unwrap();
    file.write_all_at(&[0; 4 << 20], 0).unwrap();
    file.write_all_at(&[5; 26 << 20], 4 << 20).unwrap();
    file.write_all_at(&vec![0; 15 << 20], 40 << 20).unwrap();
    check_content(&place, &node, "v", &raw);
    assert_eq!(node.terminate(), Some(0));
}

#[test]
fn only_the_data_of_an_image_needs_space() {
    let place = Place::new();
    let node = serve(&place, &[&place.disk("disk.img", "16M")], &[]);
    let [full, image, socket] = ["full.raw", "i.qcow2", "v.sock"].map(|name| place.str(name));
    std::fs::write(&full, vec![1; 20 << 20]).unwrap();
    let create = [
        "volume",
        "create",
        "v",
        "--copies=1",
        "--from",
        &image,
        "--socket",
        &socket,
    ];
    for option in ["-c", "-S0"] {
        tool("qemu-img", &["convert", "-Oqcow2", option, &full, &image]);
        node.refuses(&create, "not enough space: volume v gets at least 20");
    }
    // This writes all the zeros into the file.
    tool("qemu-img", &["convert", "-Oqcow2", "-S0", &raw(&place), &image]);
    node.run(&create);
}

mod slow {
    use super::*;

    /// This test measures the peak resident memory of the command and of each program that it runs. A limit on the address
    /// space would count the unused stacks of `qemu-img`, whose number depends on the load.
    #[test]
    fn full_images_of_all_formats_need_less_memory_than_a_tenth_of_their_size() {
        const BYTES: u64 = 640 << 20;
        let place = Place::new();
        let node = serve(&place, &["mem:2G"], &[]);
        // On a disk, so many writes would slow down concurrent tests.
        let files = match rustix::fs::statvfs("/dev/shm") {
            Ok(memory) if memory.f_bavail * memory.f_frsize > 4 * BYTES => tempfile::tempdir_in("/dev/shm"),
            _ => tempfile::tempdir(),
        };
        let files = files.unwrap();
        let original = format!("{}/full.raw", files.path().display());
        let mut file = File::create(&original).unwrap();
        let mut block = [0x5a; 4096];
        for number in 0..BYTES / 4096 {
            block[..8].copy_from_slice(&number.to_le_bytes());
            file.write_all(&block).unwrap();
        }
        let (control, socket) = (place.str("state/control.sock"), place.str("v.sock"));
        let peak = |arguments: &[&str]| {
            let report = place.str("peak");
            let spool = format!("TMPDIR={}", files.path().display());
            let time = [
                &spool,
                "time",
                "-f",
                "%M",
                "-o",
                &report,
                &unibody_harness::program_path().display().to_string(),
            ];
            tool("env", &[&time[..], arguments, &["--control", &control]].concat());
            let kib: u64 = std::fs::read_to_string(report).unwrap().trim().parse().unwrap();
            println!("{}: {kib} KiB", arguments.join(" "));
            kib << 10
        };
        // The program's own pages count too, and their number depends on the build and on the page cache.
        let program = peak(&["volume", "list"]);
        let measure = |arguments: &[&str]| assert!(peak(arguments) < program + BYTES / 10);
        tool("zstd", &["-1", &original]);
        // Each export is compared with the original, and is the next import.
        let mut image = format!("{original}.zst");
        for (format, driver) in [
            ("raw", "raw"),
            ("qcow2", "qcow2"),
            ("vhdx", "vhdx"),
            ("vmdk", "vmdk"),
            ("vhd", "vpc"),
            ("raw", "raw"),
        ] {
            measure(&[
                "volume", "create", "v", "--copies", "1", "--socket", &socket, "--from", &image,
            ]);
            std::fs::remove_file(&image).unwrap();
            image = format!("{original}.{format}");
            measure(&["volume", "export", "v", &image]);
            tool(
                "qemu-img",
                &["compare", "-f", driver, "-F", "raw", &image, &original],
            );
            node.run(&["volume", "delete", "v"]);
            node.wait("the space is free again", |status| {
                status["disks"][0]["free"].as_u64() > Some(2 * BYTES)
            });
        }
        assert_eq!(node.terminate(), Some(0));
    }
}
