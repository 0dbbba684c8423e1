//! The mount points of a guest whose file systems cannot be read. They look like empty directories.

use std::path::Path;

use anyhow::{Result, bail};

/// A file system of `/etc/fstab` that is not mounted.
#[derive(Clone)]
pub(super) struct Gap {
    pub(super) path: String,
    pub(super) why: String,
}

impl std::fmt::Display for Gap {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:?} is not mounted: {}", self.path, self.why)
    }
}

/// The file systems on disks that the guest mounts at boot, and that libguestfs has left out of those that it has `found`.
pub(super) fn not_found(fstab: &str, found: &[&str]) -> Vec<Gap> {
    let gap = |line: &str| {
        let [device, path, kind, options] = *Vec::from_iter(line.split_whitespace()).first_chunk()?;
        let path = path.replace(r"\040", " ");
        let is_disk = ["/dev/", "UUID=", "LABEL=", "PARTUUID=", "PARTLABEL="]
            .iter()
            .any(|start| device.starts_with(start));
        let is_wanted = path.starts_with('/')
            && !["swap", "iso9660"].iter().any(|other| kind.contains(other))
            && !options.split(',').any(|option| option == "noauto");
        let is_found = found
            .iter()
            .chain(&["/"])
            .any(|one| Path::new(one) == Path::new(&path));
        (is_disk && is_wanted && !is_found).then(|| Gap {
            path,
            why: "its device is encrypted, or is not among these disks".into(),
        })
    };
    fstab.lines().filter_map(gap).collect()
}

/// Refuses a download that would lack files of the guest, or have those that a mount point hides.
pub(super) fn check_download(gaps: &[Gap], path: &str) -> Result<()> {
    let meets = |gap: &&Gap| Path::new(path).starts_with(&gap.path) || Path::new(&gap.path).starts_with(path);
    match gaps.iter().find(meets) {
        Some(gap) => bail!(
            "{path:?} would be incomplete, because {gap}. Get other directories one by one, or restore or clone the VM"
        ),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_is_downloaded_at_above_or_below_a_file_system_that_is_missing() {
        let fstab = "# UUID=0 /old ext4 defaults\n/dev/vda1 / ext4 rw 0 0\nUUID=1\t/boot/ ext4 defaults\nUUID=2 /srv/our\\040data xfs defaults 0 2\n\
            UUID=3 none swap sw\n/dev/sr0 /media/cdrom0 udf,iso9660 user\nLABEL=usb /mnt vfat user,noauto\nnas:/a /nas nfs defaults\nproc /proc proc defaults\n\n";
        let gaps = not_found(fstab, &["/boot"]);
        assert_eq!(
            Vec::from_iter(gaps.iter().map(|gap| &gap.path)),
            ["/srv/our data"]
        );
        let paths = [
            "/",
            "/srv",
            "/srv/our data",
            "/srv/our data/a",
            "/srv/our data2",
            "/boot",
        ];
        assert_eq!(
            paths.map(|path| check_download(&gaps, path).is_ok()),
            [false, false, false, false, true, true]
        );
    }
}
