//! Single files of a backup, by the real libguestfs.

use std::process::Stdio;

use unibody_harness::{Cluster, each, program, skip, stdout, tool, words};

const SYSTEMS: [(&str, &str); 4] = [
    ("ext4", "/dev/vg/one"),
    ("xfs", "/dev/vg/two"),
    ("btrfs", "/dev/sda2"),
    ("ntfs", "/dev/sda3"),
];
const NAME: &str = "Büro 倉庫's $(a) !b";

#[test]
fn files_come_from_ext4_xfs_btrfs_and_ntfs_also_on_lvm() {
    if let Err(why) = tool("guestfish", "guestfish") {
        return skip(why);
    }
    let cluster = Cluster::start(2, "256M");
    let mut script = "sparse disk.raw 600M\nrun\npart-init /dev/sda gpt\npart-add /dev/sda p 2048 799999\npart-add /dev/sda p 800000 1099999\n\
        part-add /dev/sda p 1100000 1199999\npvcreate /dev/sda1\nvgcreate vg /dev/sda1\nlvcreate one vg 32\nlvcreate two vg 320\n".to_owned();
    for (kind, device) in SYSTEMS {
        script += &format!(
            "!head -c 1234567 /dev/urandom >{kind}\nmkfs {kind} {device}\nmount {device} /\nmkdir /d\nupload {kind} \"/d/{NAME}\"\ntouch /d/empty\numount /\n"
        );
    }
    // This makes ext4 the root of a Linux. Its btrfs is there, and its home is on a disk that the backup lacks.
    script += "mount /dev/vg/one /\nmkdir /bin\nmkdir /etc\nmkdir /home\nmkdir /srv\n\
        write /etc/fstab \"/dev/sda2 /srv btrfs defaults 0 0\\nUUID=1234 /home ext4 defaults 0 0\\n\"\n";
    std::fs::write(cluster.str("script"), script).unwrap();
    cluster.shell("LIBGUESTFS_CACHEDIR=. LIBGUESTFS_BACKEND_SETTINGS=force_tcg guestfish -f script");
    cluster.run(1, &["volume", "create", "v", "--from", &cluster.str("disk.raw")]);
    cluster.share_repository(&cluster);
    cluster.run(1, &words("backup create v"));
    cluster.run_after(1, &words("volume delete v --snapshots"), "in use");

    let tokens =
        ["operator", "viewer"].map(|role| cluster.run(1, &["token", "create", role, "--role", role]));
    let files = |who: usize, arguments: &[&str]| {
        let mut command = program();
        command
            .args(words("backup files v"))
            .args(arguments)
            .current_dir(cluster.str(""))
            .stdin(Stdio::null());
        command
            .env("UNIBODY_API", cluster.address(2))
            .env("UNIBODY_TOKEN", tokens[who].trim());
        command
    };
    for (who, path, why) in [
        (1, "/d", "operator"),
        (0, "/absent", "is not found"),
        (0, "/home", "would be incomplete"),
        (0, "/", "would be incomplete"),
    ] {
        let output = files(who, &[path, "-o", "nothing"]).output().unwrap();
        assert!(
            String::from_utf8_lossy(&output.stderr).contains(why),
            "{output:?}"
        );
    }
    stdout(&mut files(0, &["/srv", "-o", "srv.tar"]));
    cluster.shell("tar xOf srv.tar | cmp - btrfs");
    for (kind, device) in SYSTEMS {
        let run = |arguments: &[&str]| stdout(files(0, arguments).args(["--file-system", device]));
        let listing: serde_json::Value = serde_json::from_str(&run(&["/d", "--json"])).unwrap();
        let found = Vec::from_iter(
            each(&listing["files"])
                .map(|file| (file["name"].as_str().unwrap(), file["size"].as_u64().unwrap())),
        );
        assert_eq!(found, [(NAME, 1_234_567), ("empty", 0)], "{kind}");
        run(&[&format!("/d/{NAME}"), "-o", "got"]);
        run(&["/d", "-o", "got.tar"]);
        cluster.shell(&format!(
            "cmp got {kind}; tar xOf got.tar | cmp - {kind}; rm got got.tar; test ! -e nothing"
        ));
    }
}
