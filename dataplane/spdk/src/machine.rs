//! Checks what a PCI device needs of the machine, before SPDK touches it. Each refusal says what to do.
//!
//! Only VFIO is accepted. With uio, a device goes on writing to memory after its process has died. The node binds nothing
//! itself: after a reboot an address may belong to a disk that the kernel needs.

use std::fs;
use std::path::{Path, PathBuf};

use unibody_dataplane::disk::driver::Refusal;

/// The PCI class of NVMe controllers.
const NVME: &str = "0x010802";
/// Drivers that other devices of an IOMMU group may have.
const HARMLESS: [&str; 3] = ["vfio-pci", "pcieport", "pci-stub"];

/// The machine whose `/sys`, `/proc` and `/dev` are in this directory.
#[derive(Debug)]
pub struct Machine(pub PathBuf);

fn link_name(link: &Path) -> Option<String> {
    Some(fs::read_link(link).ok()?.file_name()?.to_str()?.to_owned())
}

impl Machine {
    fn read(&self, path: &str) -> String {
        fs::read_to_string(self.0.join(path)).unwrap_or_default()
    }

    /// Checks that SPDK can take so many MiB of huge pages.
    ///
    /// # Errors
    /// What is missing.
    pub fn check_huge_pages(&self, mebibytes: u32) -> Result<(), String> {
        let memory = self.read("proc/meminfo");
        let field = |name: &str| {
            let value = memory.lines().find_map(|line| line.strip_prefix(name));
            value
                .and_then(|value| value.split_whitespace().next()?.parse::<u64>().ok())
                .unwrap_or(0)
        };
        let (free, page_kib) = (field("HugePages_Free:"), field("Hugepagesize:").max(1));
        let needed = (u64::from(mebibytes) << 10).div_ceil(page_kib);
        if free < needed {
            let total = field("HugePages_Total:") + needed - free;
            return Err(format!(
                "SPDK needs {mebibytes} MiB of huge pages, and {} MiB are free: run `sysctl vm.nr_hugepages={total}`",
                (free * page_kib) >> 10
            ));
        }
        match self
            .read("proc/mounts")
            .lines()
            .any(|line| line.split(' ').nth(2) == Some("hugetlbfs"))
        {
            true => Ok(()),
            false => Err(
                "SPDK needs hugetlbfs: run `mkdir -p /dev/hugepages; mount -t hugetlbfs none /dev/hugepages`"
                    .into(),
            ),
        }
    }

    /// Checks that SPDK can drive the device at a PCI address.
    ///
    /// # Errors
    /// What is wrong.
    pub fn check_device(&self, address: &str) -> Result<(), Refusal> {
        let device = self.0.join("sys/bus/pci/devices").join(address);
        let refuse = |why: String| Err(Refusal::Other(why));
        match fs::read_to_string(device.join("class")) {
            Err(_) => {
                return Err(Refusal::Absent(
                    "no PCI device has this address: see `lspci -D -d ::0108`".into(),
                ));
            }
            Ok(class) if class.trim() != NVME => {
                return refuse("this PCI device is not an NVMe controller: see `lspci -D -d ::0108`".into());
            }
            Ok(_) => {}
        }
        let Some(group) = link_name(&device.join("iommu_group")) else {
            return refuse(
                "the machine's IOMMU is off: enable VT-d or AMD-Vi in the firmware, and boot with `intel_iommu=on` on Intel".into(),
            );
        };
        let driver = link_name(&device.join("driver"));
        if driver.as_deref() != Some("vfio-pci") {
            return refuse(format!(
                "it has {}, not vfio-pci: make sure that nothing uses the disk (`lsblk`), then run `driverctl set-override \
                 {address} vfio-pci`",
                driver.map_or("no driver".into(), |driver| format!("the driver {driver}"))
            ));
        }
        for other in fs::read_dir(device.join("iommu_group/devices"))
            .into_iter()
            .flatten()
            .flatten()
        {
            if let Some(driver) = link_name(&other.path().join("driver"))
                && !HARMLESS.contains(&&*driver)
            {
                return refuse(format!(
                    "it shares IOMMU group {group} with {}, which the driver {driver} uses: put the disk into another slot",
                    other.file_name().display()
                ));
            }
        }
        match fs::File::options()
            .read(true)
            .write(true)
            .open(self.0.join("dev/vfio").join(&group))
        {
            Err(error) if error.kind() == std::io::ErrorKind::PermissionDenied => refuse(format!(
                "/dev/vfio/{group} may not be opened: run the node as root, or give its user that file"
            )),
            // The group may be open already, for another disk of this process.
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn each_step_of_the_set_up_is_named_until_the_device_is_usable() {
        let dir = tempfile::tempdir().unwrap();
        let (machine, address) = (Machine(dir.path().into()), "0000:01:00.0");
        let says = |words: &str| {
            let why = machine.check_device(address).unwrap_err().to_string();
            assert!(why.contains(words), "{why}");
        };
        assert!(matches!(machine.check_device(address), Err(Refusal::Absent(_))));
        let (device, group) = (
            dir.path().join("sys/bus/pci/devices").join(address),
            dir.path().join("7"),
        );
        fs::create_dir_all(&device).unwrap();
        fs::write(device.join("class"), "0x020000\n").unwrap();
        says("not an NVMe controller");
        fs::write(device.join("class"), "0x010802\n").unwrap();
        says("IOMMU is off");
        let other = group.join("devices/0000:01:00.1");
        fs::create_dir_all(&other).unwrap();
        symlink(&group, device.join("iommu_group")).unwrap();
        says("no driver");
        let bind = |device: &Path, driver: &str| {
            fs::remove_file(device.join("driver")).ok();
            symlink(Path::new("../drivers").join(driver), device.join("driver")).unwrap();
        };
        bind(&device, "uio_pci_generic");
        says("driverctl set-override 0000:01:00.0 vfio-pci");
        bind(&device, "vfio-pci");
        bind(&other, "igb");
        says("group 7 with 0000:01:00.1");
        bind(&other, "pcieport");
        machine.check_device(address).unwrap();
    }

    #[test]
    fn missing_huge_pages_are_counted() {
        let dir = tempfile::tempdir().unwrap();
        let machine = Machine(dir.path().into());
        fs::create_dir(dir.path().join("proc")).unwrap();
        let memory = "HugePages_Total:  100\nHugePages_Free:   64\nHugepagesize:   2048 kB\n";
        fs::write(dir.path().join("proc/meminfo"), memory).unwrap();
        assert!(
            machine
                .check_huge_pages(256)
                .unwrap_err()
                .contains("128 MiB are free: run `sysctl vm.nr_hugepages=164`")
        );
        assert!(
            machine
                .check_huge_pages(128)
                .unwrap_err()
                .contains("mount -t hugetlbfs")
        );
        fs::write(
            dir.path().join("proc/mounts"),
            "none /dev/hugepages hugetlbfs rw 0 0\n",
        )
        .unwrap();
        machine.check_huge_pages(128).unwrap();
    }
}
