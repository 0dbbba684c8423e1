//! `unibody disk format`: formats disks side by side.

use std::path::PathBuf;
use std::sync::{Mutex, PoisonError};

use anyhow::{Context, Result, ensure};
use serde_json::json;
use unibody_control::disks::{Encryption, format_with_progress, same_path, space_warning};

use crate::flags::text_path;
use crate::output::progress::Bar;
use crate::output::{Out, parse_size};

#[derive(clap::Args)]
pub(crate) struct FormatArgs {
    /// The files or block devices. Use the link in /dev/disk/by-id for a device: /dev/sdb may be another one after a
    /// reboot.
    #[arg(value_parser = text_path(), value_name = "PATH", required = true)]
    paths: Vec<PathBuf>,
    /// Create a file of this size, or grow an existing file to it.
    #[arg(long, value_parser = parse_size)]
    size: Option<u64>,
    /// Size of the journal [default: 1/64 of the disk, from 1 MiB to 64 MiB].
    #[arg(long, value_parser = parse_size)]
    journal: Option<u64>,
    /// Format it even if it has data. The data is lost.
    #[arg(long)]
    force: bool,
    /// Encrypt it in any case. Without the control state or a recovery key, its data is lost [default: the first node that opens it
    /// encrypts it if another disk is encrypted, or a recovery key was exported].
    #[arg(long)]
    encrypt: bool,
    /// Never encrypt it. It cannot be added among encrypted disks.
    #[arg(long, conflicts_with = "encrypt")]
    plain: bool,
}

/// Calls `work` with each number below `count`. Each call has a thread, since it waits for a device.
fn side_by_side<T: Send>(count: usize, work: impl Fn(usize) -> T + Sync) -> Result<Vec<T>> {
    // To rayon, zero threads mean one for each core.
    if count == 0 {
        return Ok(Vec::new());
    }
    let pool = rayon::ThreadPoolBuilder::new().num_threads(count).build()?;
    Ok(pool.broadcast(|thread| work(thread.index())))
}

pub(super) fn run(args: &FormatArgs, out: Out) -> Result<()> {
    let paths = &args.paths;
    for (n, path) in paths.iter().enumerate() {
        let is_new = !paths[..n].iter().any(|other| same_path(other, path));
        ensure!(is_new, "{} is named twice: nothing was changed", path.display());
    }
    let what = match &paths[..] {
        [path] => format!("formatting {}", path.display()),
        _ => format!("formatting {} disks", paths.len()),
    };
    let encryption = match (args.encrypt, args.plain) {
        (true, _) => Encryption::On,
        (_, true) => Encryption::Off,
        _ => Encryption::AsItsNode,
    };
    let shown = Mutex::new((Bar::new(&what, out), vec![0; paths.len()]));
    let results = side_by_side(paths.len(), |n| {
        let mut progress = |done: u64, total: u64| {
            let (bar, percents) = &mut *shown.lock().unwrap_or_else(PoisonError::into_inner);
            percents[n] = done * 100 / total;
            bar.show(percents.iter().sum(), 100 * paths.len() as u64);
        };
        format_with_progress(
            &paths[n],
            args.size,
            args.journal,
            args.force,
            encryption,
            &mut progress,
        )
        .with_context(|| format!("{} was not formatted", paths[n].display()))
    })?;
    shown.into_inner().unwrap_or_else(PoisonError::into_inner).0.end();

    let (mut lines, mut all, mut errors) = (Vec::new(), Vec::new(), Vec::new());
    for (path, result) in paths.iter().zip(results) {
        match result {
            Ok(uuid) => {
                let mut told = json!({ "path": path, "disk": uuid.to_string() });
                if let Some(warning) = space_warning(path) {
                    eprintln!("unibody: {warning}");
                    told["warning"] = warning.into();
                }
                lines.push(format!("{}: formatted, disk {uuid}", path.display()));
                all.push(told);
            }
            Err(error) => errors.push(error),
        }
    }
    if let Some(last) = errors.pop() {
        lines.extend(errors.iter().map(|error| format!("{error:#}")));
        lines.iter().for_each(|line| eprintln!("unibody: {line}"));
        return Err(last);
    }
    let told = if all.len() == 1 { all.remove(0) } else { all.into() };
    out.done(&lines.join("\n"), &told)
}

#[cfg(test)]
mod tests {
    #[test]
    fn more_disks_than_cores_are_formatted_at_the_same_time() {
        let count = std::thread::available_parallelism().unwrap().get() + 3;
        let all = std::sync::Barrier::new(count);
        let done = super::side_by_side(count, |n| {
            all.wait();
            n
        });
        assert_eq!(done.unwrap(), Vec::from_iter(0..count));
        assert!(super::side_by_side(0, |n| n).unwrap().is_empty());
    }
}
