//! Makes an ext4 with this machine's PostgreSQL and a database of pgbench. An emulated guest would take many minutes for that.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use unibody_harness::guest::shared_libraries;
use unibody_harness::{Owned, Place, run, tool, wait, words};

/// The arguments of `setpriv` for PostgreSQL's programs, which refuse to run as root.
pub(crate) const AS_NOBODY: &str = "--reuid=65534 --regid=65534 --clear-groups";
/// Settings for a small guest without a network, and against work at arbitrary times. Those for durability are the defaults.
const SETTINGS: &str = "listen_addresses=''\nshared_buffers=32MB\ndynamic_shared_memory_type=sysv\njit=off\n\
                        autovacuum=off\ncheckpoint_timeout=1h\nmin_wal_size=128MB\nmax_wal_size=128MB\n";

/// The scale of pgbench that fills most of a file system. A unit takes 15 MiB; programs and write-ahead log need room too.
pub(crate) fn scale(bytes: u64) -> u64 {
    ((bytes >> 20) - 384) / 18
}

/// The directory with the programs of Debian's newest PostgreSQL.
pub(crate) fn programs() -> Result<PathBuf> {
    let versions = fs::read_dir("/usr/lib/postgresql")
        .into_iter()
        .flatten()
        .flatten();
    let dirs = versions.map(|version| version.path().join("bin"));
    let newest = dirs.filter(|dir| dir.join("postgres").exists()).max();
    newest.context("PostgreSQL is missing: install the Debian package postgresql")
}

/// Makes the database in `data`.
fn make_database(programs: &Path, data: &Path, scale: u64) -> Result<()> {
    fs::create_dir(data)?;
    std::os::unix::fs::chown(data, Some(65534), Some(65534))?;
    let command = |program: &str, flags: &str| {
        let mut command = Command::new("setpriv");
        command.args(words(AS_NOBODY)).arg("--pdeathsig=QUIT");
        command
            .arg(programs.join(program))
            .args(words(flags))
            .current_dir(data);
        command.env_clear().env("PGDATA", data).env("PGHOST", data);
        command
    };
    run(&mut command("initdb", "--no-sync --no-locale --auth-local=trust"))?;
    fs::write(data.join("postgresql.conf"), SETTINGS)?;
    let mut server = Owned::new(
        command("postgres", "-F --log_min_messages=panic -k")
            .arg(data)
            .spawn()?,
    );
    wait("PostgreSQL is ready", || run(&mut command("pg_isready", "")).ok());
    run(&mut command(
        "pgbench",
        &format!("--initialize --quiet --scale={scale} postgres"),
    ))?;
    anyhow::ensure!(
        server.terminate(super::TIMEOUT).success(),
        "PostgreSQL did not end in order"
    );
    Ok(())
}

/// Writes the file system to `device`. It is a root for `chroot`, with the database in `/data`. `dir` is for temporary files.
pub(crate) fn write(device: &str, programs: &Path, scale: u64, dir: &Path) -> Result<()> {
    let root = Place::within(dir);
    run(Command::new("chmod").arg("755").arg(root.path("")))?;
    make_database(programs, &root.path("data"), scale)?;
    let mut files = Vec::from(["postgres", "pgbench", "psql"].map(|name| programs.join(name)));
    files.push(tool("setpriv", "util-linux")?);
    for program in files.clone() {
        files.extend(shared_libraries(&program)?.into_iter().map(PathBuf::from));
    }
    // The server looks for these directories when it starts.
    files.push(programs.with_file_name("lib/plpgsql.so"));
    files.push("/usr/share/postgresql".into());
    run(Command::new("cp")
        .args(words("--parents -rL"))
        .args(files)
        .arg(root.path("")))?;
    for name in ["dev", "etc", "tmp"] {
        fs::create_dir(root.path(name))?;
    }
    fs::write(root.path("etc/passwd"), "nobody:x:65534:65534::/:\n")?;
    let flags = words("-q -b 4096 -m 0 -E nodiscard,lazy_itable_init=0,lazy_journal_init=0 -d");
    run(Command::new(tool("mkfs.ext4", "e2fsprogs")?)
        .args(flags)
        .arg(root.path(""))
        .arg(device))?;
    Ok(())
}
