//! Waits for the end of all VMMs that this process has started, on one thread. Otherwise they would stay zombies.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::process::Child;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rustix::buffer::spare_capacity;
use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};
use rustix::process::{Pid, PidfdFlags, pidfd_open};

struct Reaper {
    epoll: OwnedFd,
    /// Each child with its pidfd, by its process id.
    children: Mutex<BTreeMap<u64, (Child, OwnedFd)>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Reaper {
    /// The one of this process.
    fn get() -> io::Result<Arc<Self>> {
        static ONLY: Mutex<Option<Arc<Reaper>>> = Mutex::new(None);
        let mut only = lock(&ONLY);
        if let Some(reaper) = &*only {
            return Ok(Arc::clone(reaper));
        }
        let reaper = Arc::new(Reaper {
            epoll: epoll::create(CreateFlags::CLOEXEC)?,
            children: Mutex::default(),
        });
        let theirs = Arc::clone(&reaper);
        std::thread::Builder::new()
            .name("reaper".into())
            .spawn(move || theirs.run())?;
        Ok(Arc::clone(only.insert(reaper)))
    }

    fn add(&self, child: Child) -> io::Result<()> {
        let (id, pidfd) = (
            child.id().into(),
            pidfd_open(Pid::from_child(&child), PidfdFlags::empty())?,
        );
        let mut children = lock(&self.children);
        // A process between its fork and its exec keeps the pidfd open, and with that in the epoll.
        epoll::add(
            &self.epoll,
            &pidfd,
            EventData::new_u64(id),
            EventFlags::IN | EventFlags::ONESHOT,
        )?;
        children.insert(id, (child, pidfd));
        Ok(())
    }

    fn run(&self) {
        let mut events = Vec::with_capacity(64);
        loop {
            // An error means that a signal has come.
            epoll::wait(&self.epoll, spare_capacity(&mut events), None).ok();
            for event in events.drain(..) {
                let ended = lock(&self.children).remove(&event.data.u64());
                if let Some((mut child, _)) = ended {
                    child.wait().ok();
                }
            }
        }
    }
}

/// Has a child waited for. If the process lacks the threads or descriptors for that, the child stays a zombie, which does no harm.
pub(crate) fn reap(child: Child) {
    Reaper::get().and_then(|reaper| reaper.add(child)).ok();
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::process::Command;

    #[test]
    fn a_child_leaves_no_zombie_while_an_earlier_one_still_runs() {
        let (_input, children) = {
            let (reader, writer) = std::io::pipe().unwrap();
            (
                writer,
                [
                    Command::new("cat").stdin(reader).spawn(),
                    Command::new("true").spawn(),
                ]
                .map(Result::unwrap),
            )
        };
        let [running, ended] = children.each_ref().map(|child| format!("/proc/{}", child.id()));
        children.into_iter().for_each(super::reap);
        while Path::new(&ended).exists() {
            std::thread::sleep(crate::process::POLL);
        }
        assert!(Path::new(&running).exists());
    }
}
