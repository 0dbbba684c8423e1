//! The connections of a link: how they begin, end and replace each other, and which disks a peer reports.

use std::collections::BTreeMap;

use unibody_dataplane::planted::{self, Bug};

use super::link::{Link, Message};
use super::{Cluster, Event};
use crate::sim::common::run::{Checked, note};

/// After this time without a connection the disks of a peer are down, microseconds.
const PEER_TIMEOUT: u64 = 3_000_000;

impl Cluster {
    /// Breaks the connection on the owner's side. The replica's side still handles messages that have arrived.
    pub(super) fn break_connection(&mut self, from: usize, to: usize) {
        let session = self.fresh();
        let now = self.now;
        let link = self.link(from, to);
        if link.open {
            link.away_since = now;
        }
        (link.open, link.ready) = (false, false);
        link.session = session;
        link.stalled_requests.clear();
        link.stalled_answers.clear();
        let mut again: Vec<u32> = (0..link.pending.len() as u32)
            .filter(|&p| link.pending[p as usize].is_some())
            .collect();
        again.sort_by_key(|&p| link.pending[p as usize].as_ref().map(|pending| pending.order));
        for &place in &again {
            let pending = link.pending[place as usize]
                .as_mut()
                .expect("the request should still be pending");
            pending.again |= pending.sent;
            pending.sent = false;
        }
        link.waiting = again.into();
        let delay = self.random.range(500, 200_000);
        self.after(delay, Event::Connect { from, to, session });
    }

    pub(super) fn ended(&mut self, from: usize, to: usize, session: u64) {
        let link = self.link(from, to);
        if link.session == session && link.open {
            self.break_connection(from, to);
        }
    }

    pub(super) fn connect(&mut self, from: usize, to: usize, session: u64) -> Checked {
        if self.link(from, to).session != session || !self.sites[from].up || self.link(from, to).open {
            return Ok(());
        }
        let reached = self.sites[from].paused == 0
            && self.sites[to].running()
            && !self.blocked(from, to)
            && !self.blocked(to, from);
        if !reached {
            let delay = self.random.range(50_000, 300_000);
            self.after(delay, Event::Connect { from, to, session });
            return Ok(());
        }
        let drives = self.drives.iter().enumerate();
        let drives = drives
            .filter(|(_, d)| d.node == to && d.store.is_some())
            .map(|(i, d)| (i, d.turn))
            .collect();
        let life = self.sites[to].life;
        let link = self.link(from, to);
        link.served = session;
        link.held.clear();
        link.open = true;
        self.transmit(from, to, Message::Welcome { life, drives });
        Ok(())
    }

    pub(super) fn welcome(
        &mut self,
        from: usize,
        to: usize,
        life: u64,
        drives: Vec<(usize, u64)>,
    ) -> Checked {
        self.mark(&[5, self.now, from as u64, to as u64, life]);
        note!(self, "welcome {from}>{to} life {life} {drives:?}");
        let link = self.link(from, to);
        if link.peer.is_some_and(|peer| peer != life) {
            self.count("peer restarted");
        }
        let link = self.link(from, to);
        (link.peer, link.ready) = (Some(life), true);
        self.count("connected");
        self.update_disks(from, to, drives)
    }

    /// Updates which disks a peer serves, with their boots.
    pub(super) fn update_disks(&mut self, from: usize, to: usize, drives: Vec<(usize, u64)>) -> Checked {
        let now: BTreeMap<usize, u64> = drives.into_iter().collect();
        let before = self.link(from, to).up.clone();
        for (drive, turn) in before {
            if now.get(&drive) == Some(&turn) {
                continue;
            }
            if let (true, Some(&turn)) = (planted::on(Bug::NewPeerIsOld), now.get(&drive)) {
                let link = self.link(from, to);
                link.up.insert(drive, turn);
                link.pending
                    .iter_mut()
                    .flatten()
                    .filter(|a| a.drive == drive)
                    .for_each(|a| a.turn = turn);
                continue;
            }
            self.remote_disk_down(from, to, drive)?;
        }
        for (drive, turn) in now {
            self.link(from, to).up.insert(drive, turn);
            for owner in self.owners_on(from) {
                self.disk_up(owner, drive, false)?;
            }
        }
        self.gather(from, to);
        Ok(())
    }

    fn remote_disk_down(&mut self, from: usize, to: usize, drive: usize) -> Checked {
        let link = self.link(from, to);
        link.up.remove(&drive);
        for pending in &mut link.pending {
            if pending.as_ref().is_some_and(|pending| pending.drive == drive) {
                *pending = None;
            }
        }
        (self.owners_on(from).into_iter()).try_for_each(|owner| self.disk_down(owner, drive))
    }

    /// Drops an owner's requests to a disk of another node.
    pub(super) fn abandon_remote(&mut self, owner: u64, from: usize, to: usize, drive: usize) -> Checked {
        self.break_connection(from, to);
        for pending in &mut self.link(from, to).pending {
            if pending
                .as_ref()
                .is_some_and(|pending| pending.owner == owner && pending.drive == drive)
            {
                *pending = None;
            }
        }
        self.disk_down(owner, drive)
    }

    /// Drops the requests of an owner that has ended.
    pub(super) fn drop_requests(&mut self, owner: u64, from: usize) {
        for to in 0..self.sites.len() {
            let Some(link) = self.links.get_mut(&(from, to)) else {
                continue;
            };
            let in_flight = link
                .pending
                .iter()
                .flatten()
                .any(|pending| pending.owner == owner && pending.sent);
            for pending in &mut link.pending {
                if pending.as_ref().is_some_and(|pending| pending.owner == owner) {
                    *pending = None;
                }
            }
            if in_flight {
                self.break_connection(from, to);
            }
        }
    }

    /// Takes down the disks of peers that could not be reached for [`PEER_TIMEOUT`].
    pub(super) fn check_links(&mut self, from: usize) -> Checked {
        for to in 0..self.sites.len() {
            let now = self.now;
            let Some(link) = self.links.get(&(from, to)) else {
                continue;
            };
            if link.open || link.up.is_empty() || now - link.away_since < PEER_TIMEOUT {
                continue;
            }
            let up: Vec<usize> = link.up.keys().copied().collect();
            self.count("peer unreachable for too long");
            for drive in up {
                self.remote_disk_down(from, to, drive)?;
            }
        }
        Ok(())
    }

    /// Ends this node's side of all links, because its process has ended. `heard`: whether the peers notice that soon.
    pub(super) fn drop_links(&mut self, node: usize, heard: bool) {
        for other in 0..self.sites.len() {
            if other == node {
                continue;
            }
            let session = self.fresh();
            let link = self.link(node, other);
            let served = link.served;
            *link = Link {
                session,
                served,
                last_request_time: link.last_request_time,
                last_answer_time: link.last_answer_time,
                ..Link::default()
            };
            link.held.clear();
            let link = self.link(other, node);
            link.served = 0;
            link.held.clear();
            let session = link.session;
            if link.open && heard && !self.blocked(node, other) {
                let delay = self.delay(self.profile.message);
                self.after(
                    delay,
                    Event::Ended {
                        from: other,
                        to: node,
                        session,
                    },
                );
            }
        }
    }

    /// Connects a node whose process has started. Its peers notice that their old connections have ended.
    pub(super) fn start_links(&mut self, node: usize) {
        for other in 0..self.sites.len() {
            if other == node {
                continue;
            }
            self.break_connection(node, other);
            let session = self.link(other, node).session;
            let delay = self.random.range(1_000, 300_000);
            self.after(
                delay,
                Event::Ended {
                    from: other,
                    to: node,
                    session,
                },
            );
        }
    }

    /// Tells the peers that a disk was opened or is gone.
    pub(super) fn notify_peers(&mut self, drive: usize) {
        let entry = &self.drives[drive];
        let (node, turn) = (entry.node, entry.store.is_some().then_some(entry.turn));
        for other in 0..self.sites.len() {
            if other != node && self.link(other, node).served != 0 {
                self.transmit(other, node, Message::Notice { drive, turn });
            }
        }
    }
}
