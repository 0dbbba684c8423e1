//! Cuts for snapshots, the bases of clones, and the space that snapshots take.

use std::collections::BTreeMap;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use super::{Plane, post};
use crate::config::Base;
use crate::history::Epochs;
use crate::ids::{DiskIndex, DiskUuid, REGIONS_PER_CHUNK, Version, VolumeId, VolumeIndex};
use crate::messages::{Command, CutOrder, Message};
use crate::planted::{self, Bug};
use crate::reactor::mailbox::Sender;
use crate::replica::ChunkRef;
use crate::store::{EpochUsage, Portion, Store};

/// Why volumes could not be cut.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CutError {
    /// A volume is being attached or detached, or another snapshot of it is being taken. Another attempt may succeed.
    #[error("the volume is being attached or detached, or is busy with other snapshots")]
    NotServed,
    /// The writes did not become durable in time.
    #[error("its writes did not become durable in time: a disk or a node may be away, see `unibody status`")]
    NotStable,
}

/// Cuts volumes of this node at one instant. It does not borrow the plane, because its calls wait.
pub struct Cutter {
    volumes: Vec<Owned>,
}

/// A volume, and the reactor that owns it.
struct Owned {
    index: VolumeIndex,
    id: VolumeId,
    reactor: usize,
    mailbox: Sender<Message>,
}

impl Owned {
    /// Opens the door of a cut. The answer is the time of that. There is none if the door has opened by itself.
    fn open_door(&self, version: Version) -> mpsc::Receiver<Instant> {
        let (reply, answer) = mpsc::channel();
        post(
            &self.mailbox,
            Command::OpenDoor(self.index, self.id, version, reply),
        );
        answer
    }
}

impl Cutter {
    /// Cuts the volumes, and returns their versions once these are stable. The caller must commit them as a snapshot, or
    /// [withdraw](Cutter::withdraw) them if it is sure that they never will be. Also returns the time from the first cut
    /// to the last one, or until the last door was opened.
    ///
    /// # Errors
    /// See [`CutError`]. No cut is left then.
    pub fn cut(&self, timeout: Duration) -> Result<(Vec<Version>, Duration), CutError> {
        self.cut_and(timeout, || ())
    }

    /// The same, and calls `on_cut` as soon as later writes are no part of the versions. That is before they are stable.
    ///
    /// # Errors
    /// As for [`Cutter::cut`].
    pub fn cut_and(
        &self,
        timeout: Duration,
        on_cut: impl FnOnce(),
    ) -> Result<(Vec<Version>, Duration), CutError> {
        let until = Instant::now() + timeout;
        // A reactor takes no request and publishes no answer within a command, so its own volumes need no door.
        let mut pairs = self.volumes.windows(2);
        let door = pairs.any(|pair| pair[0].reactor != pair[1].reactor);
        let (mut orders, mut made, mut stable) = (BTreeMap::new(), Vec::new(), Vec::new());
        for volume in &self.volumes {
            let (_, of_reactor) = orders
                .entry(volume.reactor)
                .or_insert((&volume.mailbox, Vec::new()));
            of_reactor.push(CutOrder {
                index: volume.index,
                volume: volume.id,
                door,
                made: channel_into(&mut made),
                stable: channel_into(&mut stable),
            });
        }
        for (mailbox, of_reactor) in orders.into_values() {
            post(mailbox, Command::Cut(of_reactor));
        }
        let (mut versions, mut times, mut opened) = (Vec::new(), Vec::new(), Vec::new());
        for (made, volume) in made.iter().zip(&self.volumes) {
            let (version, time) = made.recv().unwrap_or((Version::ZERO, until));
            versions.push(version);
            times.push(time);
            if door && planted::on(Bug::DoorsOneByOne) {
                opened.push(volume.open_door(version));
            }
        }
        if door && opened.is_empty() {
            let cuts = self.volumes.iter().zip(&versions);
            opened.extend(cuts.map(|(volume, &version)| volume.open_door(version)));
        }
        on_cut();
        let mut outcome = || {
            if versions.contains(&Version::ZERO) {
                return Err(CutError::NotServed);
            }
            for opened in &opened {
                times.push(wait(opened, until)?);
            }
            stable.iter().try_for_each(|stable| wait(stable, until))?;
            let span = times.iter().min().zip(times.iter().max());
            Ok(span.map_or(Duration::ZERO, |(&first, &last)| last - first))
        };
        let pause = outcome().inspect_err(|_| self.withdraw(&versions))?;
        Ok((versions, pause))
    }

    /// Withdraws cuts that will never be committed.
    pub fn withdraw(&self, versions: &[Version]) {
        for (volume, &version) in self.volumes.iter().zip(versions) {
            post(
                &volume.mailbox,
                Command::WithdrawCut(volume.index, volume.id, version),
            );
        }
    }
}

/// Makes a channel, and adds its receiver to a list.
fn channel_into<T>(receivers: &mut Vec<mpsc::Receiver<T>>) -> mpsc::Sender<T> {
    let (sender, receiver) = mpsc::channel();
    receivers.push(receiver);
    sender
}

fn wait<T>(answer: &mpsc::Receiver<T>, until: Instant) -> Result<T, CutError> {
    let answer = answer.recv_timeout(until.saturating_duration_since(Instant::now()));
    answer.map_err(|error| match error {
        RecvTimeoutError::Timeout => CutError::NotStable,
        RecvTimeoutError::Disconnected => CutError::NotServed,
    })
}

/// A replica, and a mask of extents for each of its regions.
type Changed = (ChunkRef, [u16; REGIONS_PER_CHUNK]);

/// Looks at the indexes of disks of this node. It does not borrow the plane, because its calls wait.
pub struct Inspector {
    disks: Vec<(DiskIndex, Sender<Message>)>,
}

impl Inspector {
    /// Chunks that one command looks at: some tens of microseconds, for which the reactor serves no guest.
    const PORTION: usize = 4;

    /// Calls `look` for all portions of a volume on all disks, and collects what it finds.
    fn collect<T: Default + Send + 'static>(
        &self,
        volume: VolumeId,
        look: impl Fn(&Store, Portion, &mut T) -> Option<u32> + Copy + Send + 'static,
    ) -> Vec<T> {
        let of_disk = |(disk, mailbox): &(DiskIndex, Sender<Message>)| {
            let (mut found, mut next) = (T::default(), Some(0));
            while let Some(from) = next {
                let (reply, answer) = mpsc::channel();
                let inspect = move |store: &Store| {
                    let next = look(
                        store,
                        Portion {
                            volume,
                            from,
                            limit: Self::PORTION,
                        },
                        &mut found,
                    );
                    reply.send((found, next)).ok();
                };
                post(mailbox, Command::Inspect(*disk, Box::new(inspect)));
                (found, next) = answer.recv().unwrap_or_default();
            }
            found
        };
        self.disks.iter().map(of_disk).collect()
    }

    /// The records of a volume.
    pub fn count_epochs(&self, volume: VolumeId) -> EpochUsage {
        let mut usage = EpochUsage::new();
        for (epochs, records) in self.collect(volume, Store::count_epochs).into_iter().flatten() {
            *usage.entry(epochs).or_default() += records;
        }
        usage
    }

    /// The replicas of a volume, each with its disk and the extents in which a view may differ from an older one.
    pub fn find_changes(
        &self,
        volume: VolumeId,
        view: Epochs,
        older: Option<Epochs>,
    ) -> Vec<(DiskUuid, Vec<Changed>)> {
        let look = move |store: &Store, portion, (uuid, found): &mut (u128, Vec<_>)| {
            *uuid = store.uuid().0;
            store.find_changes(portion, &view, older.as_ref(), found)
        };
        self.collect(volume, look)
            .into_iter()
            .map(|(uuid, found)| (DiskUuid(uuid), found))
            .collect()
    }
}

impl Plane {
    /// Tells the owner of a clone where its bases are.
    pub fn set_bases(&self, index: VolumeIndex, bases: Vec<Base>) {
        self.send(self.owner(index.0), Command::Bases(index, bases));
    }

    /// A cutter for volumes that this node owns.
    pub fn cutter(&self, volumes: impl IntoIterator<Item = (VolumeIndex, VolumeId)>) -> Cutter {
        let with_mailbox = |(index, id): (VolumeIndex, VolumeId)| {
            let reactor = self.owner(index.0);
            Owned {
                index,
                id,
                reactor,
                mailbox: self.ports[reactor].mailbox.clone(),
            }
        };
        Cutter {
            volumes: volumes.into_iter().map(with_mailbox).collect(),
        }
    }

    /// An inspector for disks of this node.
    pub fn inspector(&self, disks: impl IntoIterator<Item = DiskIndex>) -> Inspector {
        let with_mailbox = |disk: DiskIndex| (disk, self.ports[self.owner(disk.0)].mailbox.clone());
        Inspector {
            disks: disks.into_iter().map(with_mailbox).collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::planted::holds_without;
    use crate::reactor::mailbox::{Receiver, Waker, mailbox};

    /// The next command for a reactor, if one arrives in so many milliseconds.
    fn next(reactor: &Receiver<Message>, ms: u32) -> Option<Command> {
        (0..ms).find_map(|_| match reactor.receive() {
            Some(Message::Command(command)) => Some(*command),
            _ => {
                std::thread::sleep(Duration::from_millis(1));
                None
            }
        })
    }

    /// Plays two reactors, of which the second is slow. Returns whether the first door was closed until the second volume was
    /// cut, and the outcome.
    fn cut_on_two_reactors(stays_closed: bool) -> (bool, Result<Vec<Version>, CutError>) {
        let owned = |reactor: usize| {
            let (mailbox, receiver) = mailbox(8, &Waker::new().unwrap());
            let (index, id) = (VolumeIndex(reactor as u16), VolumeId(1));
            (
                Owned {
                    index,
                    id,
                    reactor,
                    mailbox,
                },
                receiver,
            )
        };
        let (volumes, reactors): (Vec<_>, Vec<_>) = (0..2).map(owned).unzip();
        let play = move || {
            let (mut early, mut is_safe) = (None, true);
            for (reactor, n) in reactors.iter().zip(1..) {
                let Some(Command::Cut(orders)) = next(reactor, 60_000) else {
                    panic!("no order");
                };
                early = next(&reactors[0], 50);
                is_safe &= orders[0].door && early.is_none();
                orders[0].made.send((Version(n), Instant::now())).unwrap();
                orders[0].stable.send(()).unwrap();
            }
            for reactor in &reactors {
                let Some(Command::OpenDoor(.., reply)) = early.take().or_else(|| next(reactor, 60_000))
                else {
                    panic!("the door is not opened");
                };
                if stays_closed {
                    reply.send(Instant::now()).unwrap();
                }
            }
            is_safe
        };
        let reactors = std::thread::spawn(play);
        let outcome = Cutter { volumes }.cut(Duration::from_secs(120));
        (reactors.join().unwrap(), outcome.map(|(versions, _)| versions))
    }

    #[test]
    fn no_door_is_opened_before_all_volumes_are_cut() {
        holds_without(Bug::DoorsOneByOne, || {
            cut_on_two_reactors(true) == (true, Ok(vec![Version(1), Version(2)]))
        });
    }

    #[test]
    fn the_volumes_of_one_reactor_are_cut_in_one_command_without_doors() {
        let (mailbox, reactor) = mailbox(8, &Waker::new().unwrap());
        let owned = |n| Owned {
            index: VolumeIndex(n),
            id: VolumeId(1),
            reactor: 0,
            mailbox: mailbox.clone(),
        };
        let volumes = (0..3).map(owned).collect();
        let cutter = std::thread::spawn(|| Cutter { volumes }.cut(Duration::from_secs(120)));
        let Some(Command::Cut(orders)) = next(&reactor, 60_000) else {
            panic!("no order");
        };
        assert_eq!(orders.iter().filter(|order| !order.door).count(), 3);
        for order in orders {
            order.made.send((Version(1), Instant::now())).unwrap();
            order.stable.send(()).unwrap();
        }
        assert_eq!(cutter.join().unwrap().unwrap().0, [Version(1); 3]);
    }

    #[test]
    fn a_door_that_has_opened_by_itself_fails_the_cut() {
        assert_eq!(cut_on_two_reactors(false).1, Err(CutError::NotServed));
    }
}
