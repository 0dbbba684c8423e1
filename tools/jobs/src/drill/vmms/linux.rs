//! Builds the initial file system of the drill's Linux guest from this machine's BusyBox and fio, and the kernel's modules.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};

use crate::initramfs::Initramfs;
use crate::load::work::{Pattern, Work};

/// The drivers of the guest's disk. One without a file is taken to be built in.
const MODULES: [&str; 3] = ["virtio_pci", "virtio_mmio", "virtio_blk"];
/// The endings of compressed modules, and their programs.
const PACKERS: [(&str, &str); 3] = [("xz", "xz"), ("zst", "zstd"), ("gz", "gzip")];
/// Where the measured load begins on the disk.
const LOAD_OFFSET: u64 = 2 << 20;
/// The blocks of one loop of the checked load. Each loop waits for all its requests, so a lost one stops the load.
pub(super) const LOOP_BLOCKS: u64 = 128;

/// What the guest boots.
pub(super) struct Linux {
    pub(super) kernel: Vec<u8>,
    pub(super) initramfs: Vec<u8>,
    pub(super) release: String,
}

impl Initramfs {
    /// Adds a program of this machine, with its libraries.
    fn program(&mut self, name: &str) -> Result<()> {
        let is_program = |path: &PathBuf| {
            path.metadata()
                .is_ok_and(|meta| meta.is_file() && meta.permissions().mode() & 0o111 != 0)
        };
        let path = std::env::split_paths(&std::env::var_os("PATH").unwrap_or_default())
            .map(|dir| dir.join(name))
            .find(is_program)
            .with_context(|| format!("a Linux guest needs {name} from this machine: `apt install busybox fio`, or leave out --kernel"))?;
        self.file(&format!("bin/{name}"), &read(&path)?);
        // It fails for a static program, and lists nothing.
        let listed = Command::new("ldd")
            .arg(&path)
            .output()
            .context("ldd can not be run: install libc-bin")?;
        for line in String::from_utf8_lossy(&listed.stdout).lines() {
            ensure!(
                !line.contains("not found"),
                "{} lacks a library: {}",
                path.display(),
                line.trim()
            );
            match line.split_whitespace().collect::<Vec<_>>()[..] {
                [library, "=>", from, ..] if !library.starts_with('/') => {
                    self.file(&format!("lib/{library}"), &read(from.as_ref())?);
                }
                [loader, ..] if loader.starts_with('/') => self.file(loader, &read(loader.as_ref())?),
                _ => {}
            }
        }
        Ok(())
    }
}

fn read(path: &Path) -> Result<Vec<u8>> {
    std::fs::read(path).with_context(|| format!("{} can not be read", path.display()))
}

/// What follows each place of `key`, up to a space or a zero.
fn values<'a>(bytes: &'a [u8], key: &'a [u8]) -> impl Iterator<Item = String> + 'a {
    let places = bytes
        .windows(key.len())
        .enumerate()
        .filter(move |(_, window)| *window == key);
    places.map(|(at, _)| word(&bytes[at + key.len()..]))
}

fn word(bytes: &[u8]) -> String {
    bytes
        .iter()
        .take_while(|byte| byte.is_ascii_graphic())
        .map(|&byte| char::from(byte))
        .collect()
}

/// What `uname -r` says under this kernel: from the header of a bzImage, the banner of an ELF file, or the file's name.
fn release(path: &Path, kernel: &[u8]) -> Option<String> {
    let in_header = || {
        let header = kernel.get(0x202..0x210)?.strip_prefix(b"HdrS")?;
        let at = 0x200 + usize::from(u16::from_le_bytes([header[8], header[9]]));
        kernel.get(at..).map(word)
    };
    let in_name = || Some(path.file_name()?.to_str()?.split_once('-')?.1.to_owned());
    (in_header()
        .into_iter()
        .chain(values(kernel, b"Linux version "))
        .chain(in_name()))
    .find(|release| release.starts_with(|first: char| first.is_ascii_digit()) && !release.contains('/'))
}

/// Adds the files of all modules below `dir`, by their names.
fn find_modules(dir: &Path, found: &mut BTreeMap<String, PathBuf>) {
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            find_modules(&entry.path(), found);
        } else if let Some((name, _)) = entry.file_name().to_string_lossy().split_once(".ko") {
            found.insert(name.replace('-', "_"), entry.path());
        }
    }
}

/// Moves a module from `files` to `loaded`, after those that it needs.
fn load(
    name: &str,
    files: &mut BTreeMap<String, PathBuf>,
    loaded: &mut Vec<(String, Vec<u8>)>,
) -> Result<()> {
    let Some(path) = files.remove(name) else {
        return Ok(());
    };
    let module = match PACKERS
        .iter()
        .find(|(ending, _)| path.extension().is_some_and(|own| own == *ending))
    {
        None => read(&path)?,
        Some((_, packer)) => match Command::new(packer).arg("-dc").arg(&path).output() {
            Ok(output) if output.status.success() => output.stdout,
            _ => bail!("{} can not be unpacked: install {packer}", path.display()),
        },
    };
    let needs = values(&module, b"\0depends=").next().unwrap_or_default();
    for need in needs.split(',') {
        load(&need.replace('-', "_"), files, loaded)?;
    }
    loaded.push((name.into(), module));
    Ok(())
}

/// The kernel's drivers for the disk, in the order in which to load them. They are those of an unpacked package whose `boot`
/// has the kernel, or else the installed ones.
fn modules(kernel: &Path, release: &str) -> Result<Vec<(String, Vec<u8>)>> {
    let roots = kernel.ancestors().nth(2).into_iter().chain([Path::new("/")]);
    let mut dirs =
        roots.flat_map(|root| ["lib/modules", "usr/lib/modules"].map(|dir| root.join(dir).join(release)));
    let (mut files, mut loaded) = (BTreeMap::new(), Vec::new());
    if let Some(dir) = dirs.find(|dir| dir.is_dir()) {
        find_modules(&dir, &mut files);
    }
    MODULES
        .iter()
        .try_for_each(|name| load(name, &mut files, &mut loaded))?;
    Ok(loaded)
}

/// The job file of the measured load, which stays below the byte `end`.
fn measured_job(work: &Work, time: Duration, end: u64) -> String {
    let reads = if work.pattern == Pattern::Mixed {
        work.read_percent
    } else {
        0
    };
    let order = if work.is_random { "rand" } else { "" };
    let pattern = if reads > 0 { "rw" } else { "write" };
    let rate = work.rate.map_or_else(String::new, |rate| {
        let [reads, writes] = [reads, 100 - reads].map(|percent| (rate * percent / 100).max(1));
        format!("rate_iops={reads},{writes}\n")
    });
    format!(
        "rw={order}{pattern}\nrwmixread={reads}\nbs={}\nfsync={}\n{rate}offset={LOAD_OFFSET}\nsize={}\ntime_based\nruntime={}\n\
         norandommap\nunified_rw_reporting=1\nlat_percentiles=1\npercentile_list=99\n",
        work.bs,
        work.flush_every,
        end - LOAD_OFFSET,
        time.as_secs(),
    )
}

impl Linux {
    /// A guest that runs `work` for `time`, below the byte `end` of its disk.
    pub(super) fn build(path: &Path, work: &Work, time: Duration, end: u64) -> Result<Self> {
        let kernel = read(path)?;
        let release = release(path, &kernel).with_context(|| {
            format!("{} is not a Linux kernel: give --kernel a bzImage, such as /boot/vmlinuz-*, or an ELF vmlinux", path.display())
        })?;
        let mut archive = Initramfs::default();
        archive.file("init", include_bytes!("init.sh"));
        archive.program("busybox")?;
        archive.program("fio")?;
        for (index, (name, module)) in modules(&path.canonicalize()?, &release)?.iter().enumerate() {
            archive.file(&format!("modules/{index:02}-{name}.ko"), module);
        }
        let checked = format!(
            "rw=randwrite\nbs=4k\noffset=1m\nsize={}\nloops=2000000000\nrandrepeat=0\nverify=crc32c\nverify_fatal=1\n",
            LOOP_BLOCKS * 4096
        );
        for (name, job) in [("measured", measured_job(work, time, end)), ("checked", checked)] {
            let job = format!(
                "[{name}]\nthread\nfilename=/dev/vda\nioengine=libaio\ndirect=1\niodepth={}\n{job}",
                work.depth
            );
            archive.file(&format!("{name}.fio"), job.as_bytes());
        }
        Ok(Linux {
            kernel,
            initramfs: archive.pack()?,
            release,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_release_is_found_in_each_kind_of_kernel() {
        let mut image = vec![0; 0x300];
        image[0x202..0x206].copy_from_slice(b"HdrS");
        image[0x20f] = 1;
        image.extend(b"6.1.0-9 (builder)");
        let elf = b"\x7fELF\0Linux version %s\0Linux version 6.12.3+ (builder)";
        let of = |name, bytes: &[u8]| release(Path::new(name), bytes);
        assert_eq!(of("vmlinuz-1", &image).unwrap(), "6.1.0-9");
        assert_eq!(of("vmlinux-1", elf).unwrap(), "6.12.3+");
        assert_eq!(of("/a-b/vmlinuz-6.2-rc1", b"packed").unwrap(), "6.2-rc1");
        assert_eq!(of("some-notes", b"text"), None);
    }

    #[test]
    fn modules_are_unpacked_and_follow_those_that_they_need() {
        let root = tempfile::tempdir().unwrap();
        let dir = root.path().join("usr/lib/modules/0.1/kernel");
        std::fs::create_dir_all(&dir).unwrap();
        for (name, needs) in [
            ("virtio_blk", "virtio-ring,virtio"),
            ("virtio-ring", "virtio"),
            ("virtio", ""),
            ("ext4", ""),
        ] {
            std::fs::write(dir.join(format!("{name}.ko")), format!("a\0depends={needs}\0")).unwrap();
        }
        assert!(
            Command::new("gzip")
                .arg(dir.join("virtio_blk.ko"))
                .status()
                .unwrap()
                .success()
        );
        let loaded = modules(&root.path().join("boot/vmlinuz"), "0.1").unwrap();
        assert!(
            loaded
                .iter()
                .map(|(name, _)| name)
                .eq(["virtio", "virtio_ring", "virtio_blk"])
        );
        assert!(loaded[2].1.starts_with(b"a\0depends="));
    }
}
