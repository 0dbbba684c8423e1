//! Refuses a file or device that is not the present state of its disk: something may be writing it, or a snapshot has
//! sent the later writes to another file. Only the machine with the file can tell, so this also comes before an upload.

use std::fs::{File, TryLockError};
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use anyhow::Result;
use rustix::fs::{Mode, OFlags};
use rustix::process::{Flock, FlockOffsetType, FlockType, fcntl_getlk};
use unibody_client::text::{read_bytes, whole_path};

use super::content::read_at;
use super::encoding::decode;
use super::encryption::descriptor_of;
use super::xml::{self, all, value};
use crate::caller::Caller;

/// QEMU holds a shared lock on this byte of an image while it may write to that.
const QEMU_WRITES: u64 = 101;
/// An image names its parent within so many bytes.
const HEAD: usize = 64 << 10;

/// Checks a file by its locks and by the files beside it. `plain` is its name once it is unpacked. One that cannot be opened is
/// left to its reader.
pub(super) fn check(name: &str, plain: &str, caller: &Caller) -> Result<()> {
    let path = whole_path(name.as_ref())?;
    let entries = path.parent().and_then(|dir| dir.read_dir().ok());
    let mut beside = Vec::from_iter(entries.into_iter().flatten().flatten().map(|entry| entry.path()));
    beside.sort();
    let own = file_name(plain.as_ref());
    let own = descriptor_of(&own).unwrap_or(own);
    if let Some(sign) = sign_of_use(&path).or_else(|| vmware_lock(&own, &beside)) {
        caller.doubt(
            &format!("{name} {sign}, so its copy may not be consistent"),
            "stop what uses it",
        )?;
    }
    let mut others = beside.iter().filter(|other| **other != path && other.is_file());
    if let Some(child) = others.find_map(|other| child_in(other, &own)) {
        caller.doubt(
            &format!(
                "{name} has the data from before a snapshot, because {} depends on it",
                child.escape_debug()
            ),
            "delete the VM's snapshots or checkpoints in its hypervisor, which merges them",
        )?;
    }
    Ok(())
}

fn file_name(path: &Path) -> String {
    path.file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned()
}

/// Whether a path of any operating system ends in this name.
fn names(path: &str, own: &str) -> bool {
    path.rsplit(['/', '\\']).next() == Some(own)
}

/// How the kernel shows that a program may write to a file.
fn sign_of_use(path: &Path) -> Option<String> {
    let kind = path.metadata().ok()?.file_type();
    let open_alone = || rustix::fs::open(path, OFlags::RDONLY | OFlags::EXCL, Mode::empty());
    if kind.is_block_device() && open_alone().is_err_and(|error| error == rustix::io::Errno::BUSY) {
        return Some("is mounted or in use".into());
    }
    let file = (kind.is_file() || kind.is_block_device())
        .then(|| File::open(path))?
        .ok()?;
    let obstacle = |typ, start, length| {
        let wanted = Flock {
            start,
            length,
            pid: None,
            typ,
            offset_type: FlockOffsetType::Set,
        };
        fcntl_getlk(&file, &wanted).ok().flatten()
    };
    // A shared lock on the whole file is that of a reader.
    let is_locked = obstacle(FlockType::ReadLock, 0, 0).is_some()
        || obstacle(FlockType::WriteLock, QEMU_WRITES, 1).is_some_and(|lock| lock.start > 0)
        || matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock));
    is_locked.then(|| "is locked by a program that may write to it".into())
}

/// VMware locks a running VM and its disks by files beside them.
fn vmware_lock(own: &str, beside: &[PathBuf]) -> Option<String> {
    let is_vmdk = own.to_ascii_lowercase().ends_with(".vmdk");
    let is_lock = |name: &String| {
        name.strip_suffix(".lck") == Some(own)
            || is_vmdk && (name.ends_with(".vmx.lck") || name.starts_with(".lck-"))
    };
    let lock = beside.iter().map(|path| file_name(path)).find(is_lock)?;
    Some(format!(
        "has the lock {} of a running VM beside it",
        lock.escape_debug()
    ))
}

/// The name of a child of the image `own`, if the file `other` is one, or lists one.
fn child_in(other: &Path, own: &str) -> Option<String> {
    let name = file_name(other);
    if name.ends_with(".vbox") {
        return child_in_virtualbox(other, own);
    }
    (is_named_as_child(&name, own) || parent_of(other).is_some_and(|parent| names(&parent, own)))
        .then_some(name)
}

/// VMware calls the child of `erp.vmdk` `erp-000001.vmdk`, and Hyper-V that of `dc1.vhdx` `dc1_GUID.avhdx`.
fn is_named_as_child(name: &str, own: &str) -> bool {
    let (name, own) = (name.to_ascii_lowercase(), own.to_ascii_lowercase());
    let Some((rest, ending)) = own
        .rsplit_once('.')
        .and_then(|(stem, ending)| Some((name.strip_prefix(stem)?, ending)))
    else {
        return false;
    };
    let has_shape = |text: &str, shape: &str| {
        let fits = |(c, wanted): (u8, u8)| {
            if wanted == b'x' {
                c.is_ascii_hexdigit()
            } else {
                c == wanted
            }
        };
        text.len() == shape.len() && text.bytes().zip(shape.bytes()).all(fits)
    };
    match ending {
        "vmdk" => ["-delta.vmdk", "-sesparse.vmdk"].iter().any(|end| {
            rest.strip_suffix(end)
                .is_some_and(|number| has_shape(number, "-xxxxxx"))
        }),
        "vhd" | "vhdx" => rest
            .strip_suffix(&format!(".a{ending}"))
            .is_some_and(|id| has_shape(id, "_xxxxxxxx-xxxx-xxxx-xxxx-xxxxxxxxxxxx")),
        _ => false,
    }
}

/// The parent that a qcow2 or VMDK names. libvirt gives its overlays any ending, so the content tells the format.
fn parent_of(path: &Path) -> Option<String> {
    let (file, mut mark) = (File::open(path).ok()?, [0; 24]);
    read_at(&file, &mut mark, 0).ok()?;
    let text = |at, len: usize| {
        let mut bytes = vec![0; len.min(HEAD)];
        let got = read_at(&file, &mut bytes, at).ok()?;
        Some(String::from_utf8_lossy(&bytes[..got]).into_owned())
    };
    if mark.starts_with(b"QFI\xfb") {
        let (at, len) = (
            u64::from_be_bytes(*mark[8..].first_chunk()?),
            u32::from_be_bytes(*mark[16..].first_chunk()?),
        );
        return text(at, len as usize).filter(|_| at > 0);
    }
    let is_vmdk = mark.starts_with(b"KDMV") || super::content::is_descriptor(&mark);
    let descriptor = is_vmdk.then(|| text(0, HEAD))??;
    let (_, rest) = descriptor.split_once("parentFileNameHint")?;
    rest.split('"').nth(1).map(str::to_owned)
}

/// VirtualBox keeps children in another directory, and nests them in their parent in the settings of the VM.
fn child_in_virtualbox(settings: &Path, own: &str) -> Option<String> {
    let text = decode(&read_bytes(File::open(settings).ok()?).ok()?).0;
    let document = xml::parse(&text).ok()?;
    let is_child = |disk: &roxmltree::Node<'_, '_>| {
        let parent = disk.parent().and_then(|parent| value(parent, "location"));
        parent.is_some_and(|parent| names(parent, own))
    };
    let child = all(document.root(), "HardDisk").find(is_child)?;
    value(child, "location").map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether the file `own` is refused beside another. With `--force` it never is.
    fn is_refused(own: &str, other: &str, content: &[u8]) -> bool {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(own), "data").unwrap();
        std::fs::write(dir.path().join(other), content).unwrap();
        let name = dir.path().join(own).display().to_string();
        check(
            &name,
            name.trim_end_matches(".gz"),
            &Caller::default().forcing(true),
        )
        .unwrap();
        check(&name, name.trim_end_matches(".gz"), &Caller::default()).is_err()
    }

    #[test]
    fn an_image_is_refused_beside_its_child_or_its_lock_and_beside_nothing_else() {
        let vmdk = b"# Disk DescriptorFile\nparentFileNameHint=\"C:\\VMs\\erp.vmdk\"\n";
        let qcow2 = [
            &b"QFI\xfb\0\0\0\x03"[..],
            &20u64.to_be_bytes(),
            &9u32.to_be_bytes(),
            b"/a/db.img",
        ]
        .concat();
        let vbox = b"<M><HardDisk location='a.vdi'><HardDisk location='Snapshots/1.vdi'/></HardDisk><HardDisk location='b.vdi'/></M>";
        let checkpoint = "dc1_0B6E5F0C-3F5D-4C0E-9D55-1C7A2F9B8E41.avhdx";
        let cases: [(&str, &str, &str, &[u8]); 9] = [
            ("erp.vmdk", "erp_1.vmdk", "erp-000001.vmdk", vmdk),
            ("erp-flat.vmdk", "crm-flat.vmdk", "erp-000001.vmdk", vmdk),
            ("erp.vmdk.gz", "crm.vmdk.gz", "erp-000002-sesparse.vmdk", b""),
            ("dc1.vhdx", "dc.vhdx", checkpoint, b""),
            ("db.img", "b.img", "db.monday", &qcow2),
            ("a.vdi", "b.vdi", "vm.vbox", vbox),
            ("erp.vmdk", "crm.vmdk", "erp.vmdk.lck", b""),
            ("erp.vmdk", "debian.iso", "erp.vmx.lck", b""),
            ("erp.vmdk", "debian.iso", ".lck-0a00000000000000", b""),
        ];
        for (refused, taken, other, content) in cases {
            assert!(is_refused(refused, other, content), "{refused} beside {other}");
            assert!(!is_refused(taken, other, content), "{taken} beside {other}");
        }
    }

    #[test]
    fn only_the_lock_of_a_writer_counts() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().lock_shared().unwrap();
        assert_eq!(sign_of_use(file.path()), None);
        file.as_file().lock().unwrap();
        assert!(sign_of_use(file.path()).is_some());
    }
}
