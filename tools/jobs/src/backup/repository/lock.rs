//! restic's locks. Whoever reads or adds data has a shared one, and whoever removes data has the exclusive one.
//!
//! A lock is a file that is written anew every few minutes. Of two that conflict, each sees the other or is seen by it.
//! Only locks of this program are ever taken for stale. A wrong clock can make a living one look so. Its owner therefore
//! confirms it before it removes a file, and after it has made a backup visible.

use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use rustic_core::Id;
use rustic_core::jiff::Timestamp;
use serde::{Deserialize, Serialize};

use super::backend::{Backend, LOCKS};
use super::cipher::{Cipher, hash};

/// How often a lock is written anew, and the age at which it is stale. Both are as in restic.
const RENEWAL: Duration = Duration::from_secs(5 * 60);
const STALE: Duration = Duration::from_secs(30 * 60);
/// How long a shared lock waits for an exclusive one.
const WAIT_MAX: Duration = Duration::from_secs(6 * 3600);
const PAUSE: Duration = Duration::from_millis(200);
/// Most pauses between two attempts.
const PAUSES_MAX: u32 = 150;
/// How often the locks are listed again if one has gone before it was read.
const LISTINGS_MAX: usize = 5;

#[derive(Serialize, Deserialize)]
struct LockFile {
    time: String,
    exclusive: bool,
    #[serde(default)]
    hostname: String,
    #[serde(default)]
    username: String,
    #[serde(default)]
    pid: i32,
    /// Only in locks of this program: the boot and namespace in which `pid` has a meaning.
    #[serde(default)]
    unibody: Option<String>,
}

fn boot() -> String {
    let boot = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    let space = std::fs::read_link("/proc/self/ns/pid").unwrap_or_default();
    format!("{}{}", boot.trim(), space.display())
}

impl LockFile {
    fn new(exclusive: bool) -> Self {
        let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
        LockFile {
            time: Timestamp::now().to_string(),
            exclusive,
            // `restic unlock` sends SIGHUP to the owners of locks with the name of its own host.
            hostname: format!("{} (unibody)", host.trim()),
            username: String::new(),
            pid: std::process::id().cast_signed(),
            unibody: Some(boot()),
        }
    }

    fn is_old(&self) -> bool {
        let time = self.time.parse::<Timestamp>();
        time.is_ok_and(|time| Timestamp::now().duration_since(time).unsigned_abs() > STALE)
    }

    /// Whether its process ran on this machine, and has ended.
    fn is_dead(&self) -> bool {
        let process = rustix::process::Pid::from_raw(self.pid.max(0));
        let has_ended = process.map(rustix::process::test_kill_process) == Some(Err(rustix::io::Errno::SRCH));
        has_ended && (self.unibody.as_ref()).is_some_and(|theirs| !theirs.is_empty() && *theirs == boot())
    }

    fn is_stale(&self) -> bool {
        self.is_dead() || self.unibody.is_some() && self.is_old()
    }

    fn owner(&self) -> String {
        format!(
            "process {} on {:.100}",
            self.pid,
            self.hostname.escape_debug().to_string()
        )
    }
}

/// The outcome of an attempt.
pub(super) enum Attempt {
    Locked(Lock),
    /// Who has a lock that conflicts.
    Busy(String),
    /// Why the file cannot be written.
    Unwritable(anyhow::Error),
}

/// A lock. A repository has one at a time, and it is released when this is dropped.
pub(in crate::backup) struct Lock {
    backend: Arc<Backend>,
    renewal: Option<(mpsc::Sender<()>, JoinHandle<()>)>,
}

/// The locks of others, with the names of their files.
fn others(backend: &Backend, cipher: &Cipher) -> Result<Vec<(String, LockFile)>> {
    let (own, mut listings) = (backend.lock_name().clone(), 0);
    'list: loop {
        listings += 1;
        let mut locks = Vec::new();
        for (name, _) in backend.storage.list(LOCKS)? {
            if name.parse::<Id>().is_err() || own.as_ref() == Some(&name) {
                continue;
            }
            let sealed = match backend.storage.read((LOCKS, &name), None) {
                // The lock's owner may have renewed it under another file name, so list the locks again.
                Err(_) if listings < LISTINGS_MAX => continue 'list,
                sealed => sealed?,
            };
            // A file that is cut short has never been a lock.
            locks.extend(cipher.open_json::<LockFile>(&sealed)?.map(|lock| (name, lock)));
        }
        return Ok(locks);
    }
}

/// Who else has a lock that conflicts. Removes stale locks, but by their age only if they are in the way: a clock may be
/// wrong.
fn conflict(backend: &Backend, cipher: &Cipher, exclusive: bool) -> Result<Option<String>> {
    let is_locked = backend.lock_name().is_some();
    // Some servers allow no removal, and each attempt takes long.
    let mut may_remove = true;
    for (name, other) in others(backend, cipher)? {
        let conflicts = exclusive || other.exclusive;
        if other.is_stale() {
            // Remove a stale lock before doing work that conflicts with it, so that its owner can notice the loss.
            if conflicts && is_locked {
                backend.storage.remove((LOCKS, &name))?;
            } else if may_remove && (conflicts || other.is_dead()) {
                may_remove = backend.storage.remove((LOCKS, &name)).is_ok();
            }
        } else if conflicts {
            ensure!(
                !other.is_old(),
                "{} has left a lock in the repository at {:.19}: if it has ended, run `restic unlock`",
                other.owner(),
                other.time
            );
            return Ok(Some(other.owner()));
        }
    }
    Ok(None)
}

/// Whether another program seems to be at work in the repository.
pub(super) fn has_company(backend: &Backend, cipher: &Cipher) -> bool {
    let locks = others(backend, cipher).unwrap_or_default();
    locks.iter().any(|(_, other)| !other.is_old() && !other.is_dead())
}

/// Writes a lock file, and returns its name.
fn write(backend: &Backend, cipher: &Cipher, exclusive: bool) -> Result<String> {
    let sealed = cipher.seal_json(&LockFile::new(exclusive))?;
    let name = hash(&sealed).to_hex().to_string();
    backend.storage.write((LOCKS, &name), &sealed)?;
    Ok(name)
}

/// Replaces the lock file. A lock that was taken away stays lost.
fn renew(backend: &Backend, cipher: &Cipher, exclusive: bool) -> Result<()> {
    let mut name = backend.lock_name();
    let Some(old) = name.clone() else { return Ok(()) };
    let new = write(backend, cipher, exclusive)?;
    let is_held = backend
        .storage
        .size((LOCKS, &old))
        .is_ok_and(|size| size.is_some());
    if !is_held {
        return backend.storage.remove((LOCKS, &new));
    }
    *name = Some(new);
    backend.storage.remove((LOCKS, &old))
}

impl Lock {
    pub(super) fn attempt(backend: &Arc<Backend>, cipher: &Cipher, exclusive: bool) -> Result<Attempt> {
        if let Some(other) = conflict(backend, cipher, exclusive)? {
            return Ok(Attempt::Busy(other));
        }
        match write(backend, cipher, exclusive) {
            Ok(name) => *backend.lock_name() = Some(name),
            Err(error) => return Ok(Attempt::Unwritable(error)),
        }
        let mut lock = Lock {
            backend: Arc::clone(backend),
            renewal: None,
        };
        if let Some(other) = conflict(backend, cipher, exclusive)? {
            return Ok(Attempt::Busy(other));
        }
        let (backend, cipher, (stop, stopped)) = (Arc::clone(backend), cipher.clone(), mpsc::channel());
        let thread = std::thread::spawn(move || {
            while stopped.recv_timeout(RENEWAL) == Err(mpsc::RecvTimeoutError::Timeout) {
                // Five more attempts follow before the lock is stale.
                renew(&backend, &cipher, exclusive).ok();
            }
        });
        lock.renewal = Some((stop, thread));
        Ok(Attempt::Locked(lock))
    }

    /// Waits for a shared lock. The inner error says why none can be written.
    pub(super) fn shared(backend: &Arc<Backend>, cipher: &Cipher) -> Result<Result<Lock>> {
        let (end, mut pauses) = (Instant::now() + WAIT_MAX, 1);
        loop {
            let other = match Lock::attempt(backend, cipher, false)? {
                Attempt::Locked(lock) => return Ok(Ok(lock)),
                Attempt::Unwritable(why) => return Ok(Err(why)),
                Attempt::Busy(other) => other,
            };
            ensure!(
                Instant::now() < end,
                "{other} has locked the repository for hours: try again when it has finished"
            );
            if pauses == 1 {
                backend
                    .caller
                    .warn(format!("waiting for {other}, which has locked the repository"));
            }
            for _ in 0..pauses {
                backend.caller.check()?;
                std::thread::sleep(PAUSE);
            }
            pauses = (2 * pauses).min(PAUSES_MAX);
        }
    }
}

impl Drop for Lock {
    fn drop(&mut self) {
        if let Some((stop, thread)) = self.renewal.take() {
            drop(stop);
            thread.join().ok();
        }
        if let Some(name) = self.backend.lock_name().take() {
            // If removal fails, the lock expires after 30 minutes.
            self.backend.storage.remove((LOCKS, &name)).ok();
        }
    }
}

#[cfg(test)]
mod tests {
    use rustic_core::repofile::MasterKey;
    use unibody_state::BackupRepository;

    use super::*;

    fn backend(dir: &tempfile::TempDir) -> Arc<Backend> {
        let place = BackupRepository {
            location: dir.path().display().to_string(),
            password: String::new(),
            access: Default::default(),
        };
        Arc::new(Backend::open(&place, &Default::default()).unwrap())
    }

    #[test]
    fn an_exclusive_lock_excludes_all_others_and_a_lost_one_stays_lost() {
        let (dir, cipher) = (tempfile::tempdir().unwrap(), Cipher::new(&MasterKey::new()));
        let take = |backend, exclusive| match Lock::attempt(backend, &cipher, exclusive).unwrap() {
            Attempt::Locked(lock) => Some(lock),
            _ => None,
        };
        let [a, b, c] = [0; 3].map(|_| backend(&dir));
        let shared = [take(&a, false).unwrap(), take(&b, false).unwrap()];
        renew(&a, &cipher, false).unwrap();
        assert!(take(&c, true).is_none() && a.confirm_lock().is_ok());
        assert!(has_company(&a, &cipher));
        drop(shared);
        let _exclusive = take(&c, true).unwrap();
        assert!(!has_company(&c, &cipher));
        assert!(take(&a, false).is_none() && take(&b, true).is_none());
        let name = c.lock_name().clone().unwrap();
        a.storage.remove((LOCKS, &name)).unwrap();
        renew(&c, &cipher, true).unwrap();
        assert!(c.confirm_lock().is_err() && a.storage.list(LOCKS).unwrap().is_empty());
    }

    #[test]
    fn a_lock_that_looks_old_stays_unless_it_is_in_the_way() {
        let (dir, cipher) = (tempfile::tempdir().unwrap(), Cipher::new(&MasterKey::new()));
        let backend = backend(&dir);
        let old = LockFile {
            time: (Timestamp::now() - 2 * STALE).to_string(),
            ..LockFile::new(false)
        };
        let (name, sealed) = ("1".repeat(64), cipher.seal_json(&old).unwrap());
        backend.storage.write((LOCKS, &name), &sealed).unwrap();
        for (exclusive, left) in [(false, 1), (true, 0)] {
            drop(Lock::attempt(&backend, &cipher, exclusive).unwrap());
            assert_eq!(backend.storage.list(LOCKS).unwrap().len(), left);
        }
    }

    #[test]
    fn only_locks_of_this_program_become_stale() {
        let mut ended = std::process::Command::new("true").spawn().unwrap();
        ended.wait().unwrap();
        let lock = |age: u64, pid: u32, unibody: Option<String>| LockFile {
            time: (Timestamp::now() - Duration::from_secs(age)).to_string(),
            pid: pid.cast_signed(),
            unibody,
            ..LockFile::new(true)
        };
        assert!(!lock(0, std::process::id(), Some(boot())).is_stale());
        assert!(lock(0, ended.id(), Some(boot())).is_stale());
        assert!(!lock(0, ended.id(), Some("another machine".into())).is_stale());
        assert!(lock(3600, ended.id(), Some("another machine".into())).is_stale());
        assert!(!lock(3600, ended.id(), None).is_stale());
    }
}
