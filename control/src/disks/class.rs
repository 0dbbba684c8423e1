//! Finds out the class of a disk, or sets it.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use unibody_dataplane::disk::DiskKind;
use unibody_dataplane::disk::file::sysfs_dir;
use unibody_dataplane::disk::spec::{Backend, DiskSpec, SpecError};
use unibody_state::{Command, DEFAULT_CLASS, Disk, LayoutCommand};

/// The command by which an operator sets the class of a disk. The name must also be valid in the disk's description.
pub(crate) fn set(disk: Disk, class: String) -> Result<Command, SpecError> {
    match format!("disk,class={class}").parse::<DiskSpec>() {
        Ok(spec) if spec.class.as_ref() == Some(&class) => {
            Ok(Command::Layout(LayoutCommand::SetDiskClass { disk, class }))
        }
        _ => Err(SpecError::Class(class)),
    }
}

/// The class that the operator has given, or else the one that the disk had, or else that of the device.
pub(crate) fn of(spec: &DiskSpec, recorded: Option<&str>, kind: DiskKind) -> String {
    let found = match (&spec.backend, kind) {
        (_, DiskKind::Spdk) => Some("nvme"),
        (Backend::Path(path), DiskKind::BlockDevice) => path
            .metadata()
            .ok()
            .and_then(|file| of_device(&sysfs_dir(file.rdev()))),
        _ => None,
    };
    spec.class
        .as_deref()
        .or(recorded)
        .or(found)
        .unwrap_or(DEFAULT_CLASS)
        .to_owned()
}

/// The class of the block device with this directory in sysfs, if it has another than the default.
fn of_device(dir: &Path) -> Option<&'static str> {
    let dir = dir.canonicalize().ok()?;
    let dir = if dir.join("partition").exists() {
        dir.parent()?
    } else {
        &dir
    };
    // A logical volume or an encrypted device is like the slowest one beneath it.
    if let Some(lower) = dir
        .join("slaves")
        .read_dir()
        .into_iter()
        .flatten()
        .flatten()
        .map(|lower| of_device(&lower.path()))
        .max_by_key(|class| (*class == Some("hdd"), class.is_none()))
    {
        return lower;
    }
    let name = dir.file_name()?.to_str()?;
    // Virtio and loop devices claim to rotate, whatever lies beneath.
    let rotates =
        name.starts_with("sd") && std::fs::read_to_string(dir.join("queue/rotational")).ok()?.trim() == "1";
    name.starts_with("nvme")
        .then_some("nvme")
        .or(rotates.then_some("hdd"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kernel_tells_the_class() {
        let sys = tempfile::tempdir().unwrap();
        let at = |path: &str| sys.path().join(path);
        for (file, text) in [
            ("sda/queue/rotational", "1\n"),
            ("sda/sda1/partition", "1\n"),
            ("sdb/queue/rotational", "0\n"),
            ("vda/queue/rotational", "1\n"),
            ("nvme0n1/queue/rotational", "0\n"),
        ] {
            std::fs::create_dir_all(at(file).parent().unwrap()).unwrap();
            std::fs::write(at(file), text).unwrap();
        }
        std::fs::create_dir_all(at("dm-0/slaves")).unwrap();
        std::os::unix::fs::symlink(at("nvme0n1"), at("dm-0/slaves/nvme0n1")).unwrap();
        let found = ["sda", "sda/sda1", "sdb", "vda", "nvme0n1", "dm-0", "gone"]
            .map(|name| of_device(&at(name)).unwrap_or(DEFAULT_CLASS));
        assert_eq!(found, ["hdd", "hdd", "ssd", "ssd", "nvme", "nvme", "ssd"]);
    }
}
