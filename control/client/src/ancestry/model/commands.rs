//! What operators, schedules and leaders do in the model, and what must hold after each. A command that is refused does nothing.

use std::collections::BTreeMap;

use unibody_state::{Ancestry, Findings, RecoveryPoint, Tracking};

use super::{Bug, Checked, Cluster, Copy, Follower, NAMES, Truth, World, require};
use crate::ancestry::{
    Fresh, Listed, Receipt, Site, Tree, continues, fork, id_of, is_related, place_of, replacement,
    subject_named, wanted,
};

/// The backups that a schedule keeps.
const KEPT: usize = 2;

fn point_at(backup: &Listed) -> RecoveryPoint {
    RecoveryPoint {
        backup: Some(backup.id.clone()),
        site: backup.site.clone(),
        time: backup.time,
        ancestry: Some(backup.ancestry.clone().into()),
        ..RecoveryPoint::default()
    }
}

impl World {
    fn copy(&mut self, at: usize, name: &str) -> &mut Copy {
        self.clusters[at].vms.get_mut(name).unwrap()
    }

    fn is_free(&self, at: usize, name: &str) -> bool {
        !self.clusters[at].vms.contains_key(name) && !self.clusters[at].standbys.contains_key(name)
    }

    fn put(&mut self, at: usize, name: &str, truth: Truth, is_practice: bool) {
        let copy = Copy {
            truth,
            tracking: None,
            is_practice,
            since: self.tick(),
        };
        self.clusters[at].standbys.remove(name);
        self.clusters[at].vms.insert(name.into(), copy);
    }

    fn track(&mut self, at: usize, name: &str, ancestry: Ancestry, findings: Findings) {
        assert!(ancestry.is_valid());
        assert_eq!(
            *self.clusters[at].site.maker.get_or_insert(ancestry.maker.clone()),
            ancestry.maker
        );
        let findings = BTreeMap::from([(String::new(), findings)]);
        self.copy(at, name).tracking = Some(Tracking { ancestry, findings });
    }

    fn own(&mut self, at: usize, name: &str) -> Ancestry {
        let (site, fresh) = (self.site(at), self.fresh(at));
        let subject = site.named(name, true).unwrap();
        Tree::of(&self.listing, &subject.id).own(&site, subject, None, &fresh)
    }

    fn add(&mut self, at: usize, backup: Listed, truth: Truth) -> Listed {
        let (order, cluster) = (self.tick(), &self.clusters[at]);
        let backup = Listed {
            id: order.to_string(),
            order: order as i64,
            vm: true,
            site: cluster.site.id.clone(),
            ..backup
        };
        self.truths.insert(backup.id.clone(), (truth, cluster.number));
        self.listing.push(backup.clone());
        backup
    }

    fn mark(&mut self, at: usize, started: &Listed, ancestry: Ancestry) {
        let marker = Listed {
            taken_over: true,
            handed_over: false,
            scheduled: false,
            ancestry,
            ..started.clone()
        };
        self.add(at, marker, self.truth(started).clone());
    }

    /// The site is lost, and an empty one takes its place.
    pub(super) fn rebuild(&mut self, at: usize) {
        let number = self.tick();
        let site = Site {
            id: Some(id_of(&[&number.to_string()])),
            tracks: true,
            ..Site::default()
        };
        self.clusters[at] = Cluster {
            number,
            site,
            ..Cluster::default()
        };
    }

    /// A cluster is rescued from copies of its disks, in its own place or another one's.
    pub(super) fn rescue(&mut self, at: usize, to: usize) {
        let mut new = Cluster {
            number: self.tick(),
            ..self.clusters[at].clone()
        };
        (new.site.maker, new.site.rescues) = (
            Some(id_of(&["home", &new.number.to_string()])),
            new.site.rescues + 1,
        );
        // What has no backup yet is not known to be the same at both.
        for copy in new.vms.values_mut() {
            (copy.is_practice, copy.since) = (copy.tracking.is_some(), self.time);
            if copy.tracking.is_none() {
                copy.truth.vm = self.tick();
            }
            self.copied.insert(copy.truth.vm);
        }
        self.clusters[to] = new;
    }

    /// Imports of a template share their UUID, unless the site has it already.
    pub(super) fn create(&mut self, at: usize, name: &str, is_import: bool) {
        let vm = self.tick();
        let is_template = is_import && self.clusters[at].vms.values().all(|copy| copy.truth.uuid != 0);
        if self.is_free(at, name) {
            self.put(
                at,
                name,
                Truth {
                    vm,
                    uuid: if is_template { 0 } else { vm },
                    writes: vec![vm],
                },
                false,
            );
        }
    }

    pub(super) fn clone_vm(&mut self, at: usize, name: &str) {
        let (vm, to) = (self.tick(), NAMES[usize::from(name == NAMES[0])]);
        if let Some(copy) = self.live(at, name).filter(|_| self.is_free(at, to)) {
            self.put(
                at,
                to,
                Truth {
                    vm,
                    uuid: vm,
                    ..copy.truth.clone()
                },
                false,
            );
        }
    }

    pub(super) fn rename(&mut self, at: usize, name: &str) {
        let to = NAMES[usize::from(name == NAMES[0])];
        if self.live(at, name).is_some() && self.is_free(at, to) {
            let vms = &mut self.clusters[at].vms;
            let copy = vms.remove(name).unwrap();
            vms.insert(to.into(), copy);
        }
    }

    pub(super) fn delete(&mut self, at: usize, name: &str) {
        self.clusters[at].vms.remove(name);
        self.clusters[at].standbys.remove(name);
    }

    fn review(&mut self, at: usize, name: &str, mut own: Ancestry) {
        let site = self.site(at);
        let ended = self.clusters.iter().flat_map(|cluster| {
            let followed = cluster
                .standbys
                .keys()
                .filter_map(|name| cluster.vms.get(name)?.tracking.as_ref());
            followed.map(|known| Receipt {
                ended: Some(known.ancestry.at.clone()),
                ..Receipt::default()
            })
        });
        let (tree, before) = (
            Tree::of(&self.listing, &own.subject),
            site.named(name, true).unwrap().findings(""),
        );
        let mut findings = tree.review(&mut own, &site, &before, &Vec::from_iter(ended));
        findings.rival.take_if(|_| self.bug == Some(Bug::NoAlert));
        self.track(at, name, own, findings);
    }

    fn back_up(&mut self, at: usize, name: &str, mut own: Ancestry, kind: Listed) -> Listed {
        let time = self.tick();
        self.copy(at, name).truth.writes.push(time);
        own.at.count += 1;
        self.review(at, name, own);
        let Copy { truth, tracking, .. } = self.copy(at, name).clone();
        self.add(
            at,
            Listed {
                name: name.into(),
                time,
                ancestry: tracking.unwrap().ancestry,
                ..kind
            },
            truth,
        )
    }

    pub(super) fn scheduled(&mut self, at: usize, name: &str) -> Checked {
        if self.live(at, name).is_none() {
            return Ok(());
        }
        let own = self.own(at, name);
        let new = self.back_up(
            at,
            name,
            own,
            Listed {
                scheduled: true,
                ..Listed::default()
            },
        );
        let (site, copy, all) = (self.site(at), self.copy(at, name).clone(), self.listing.clone());
        let from_here = all.iter().filter(|one| one.scheduled && one.site == site.id);
        let expiring = match self.bug {
            Some(Bug::ForgetByName) => from_here.filter(|one| one.name == name).collect(),
            Some(Bug::ForgetBySite) => from_here
                .filter(|one| self.truth(one).vm == copy.truth.vm)
                .collect(),
            _ => Tree::of(&all, &new.ancestry.subject).expiring(&new.ancestry, &site),
        };
        for old in &expiring[..expiring.len().saturating_sub(KEPT)] {
            let (truth, maker) = &self.truths[&old.id];
            require(truth.vm == copy.truth.vm, "a backup of another VM is forgotten")?;
            require(
                *maker == self.clusters[at].number || !copy.is_practice,
                "a copy forgets a backup of the original",
            )?;
            require(
                copy.truth.writes.starts_with(&truth.writes)
                    || *maker == self.clusters[at].number && self.copied.contains(&truth.vm),
                "a backup of another branch is forgotten",
            )?;
            self.seen
                .extend((old.name != name).then_some("an earlier name expires"));
            self.seen.extend(
                (old.ancestry.at.branch != new.ancestry.at.branch).then_some("an earlier branch expires"),
            );
            self.listing.retain(|one| one.id != old.id);
        }
        Ok(())
    }

    /// Follows or updates. Returns the backup, and the name that the standby has then.
    pub(super) fn sync(&mut self, at: usize, name: &str) -> Result<Option<(Listed, String)>, &'static str> {
        let (site, old) = (self.site(at), self.clusters[at].standbys.get(name).cloned());
        let point = old.as_ref().map(|old| &old.point);
        let mut foreign = self
            .listing
            .iter()
            .filter(|one| one.name == name && one.site != site.id);
        let found = match (self.bug, point) {
            _ if self.live(at, name).is_some() => None,
            (Some(Bug::FollowByName), _) => foreign.next_back(),
            (Some(Bug::FollowOneSite), Some(point)) => wanted(name, Some(point), &site, &self.listing)
                .ok()
                .flatten()
                .filter(|one| one.site == point.site),
            _ => wanted(name, point, &site, &self.listing).ok().flatten(),
        };
        let Some(backup) = found.cloned() else {
            return Ok(None);
        };
        let truth = self.truth(&backup).clone();
        match &old {
            Some(old) => {
                require(truth.vm == old.truth.vm, "a standby becomes another VM")?;
                let is_excused = self.forced.contains_key(&truth.vm) || self.copied.contains(&truth.vm);
                require(
                    truth.writes.starts_with(&old.truth.writes) || is_excused,
                    "a standby goes back",
                )?;
                require(
                    backup.ancestry.confirmed
                        || old.point.ancestry.as_ref().is_some_and(|own| !own.confirmed),
                    "a standby follows a copy",
                )?;
            }
            // The other standby has its volumes.
            None if self.clusters[at]
                .standbys
                .values()
                .any(|other| other.truth.vm == truth.vm) =>
            {
                return Ok(None);
            }
            None if self.clusters[at]
                .vms
                .values()
                .any(|other| other.truth.vm == truth.vm) =>
            {
                return Ok(None);
            }
            None => self.check_current(&backup)?,
        }
        let renames = !self.clusters[at].vms.contains_key(name) && self.is_free(at, &backup.name);
        let now = if renames { backup.name.clone() } else { name.into() };
        self.seen.extend((now != name).then_some("a standby is renamed"));
        self.clusters[at].standbys.remove(name);
        self.clusters[at].standbys.insert(
            now.clone(),
            Follower {
                point: point_at(&backup),
                truth,
            },
        );
        Ok(Some((backup, now)))
    }

    /// No backup that was made after the last `--force` has later data.
    fn check_current(&self, chosen: &Listed) -> Checked {
        let truth = self.truth(chosen);
        let is_later = |one: &Listed| {
            let other = self.truth(one);
            other.vm == truth.vm
                && other.writes.len() > truth.writes.len()
                && other.writes.starts_with(&truth.writes)
                && one.time
                    > self
                        .forced
                        .get(&truth.vm)
                        .copied()
                        .unwrap_or_default()
                        .max(chosen.ancestry.since)
        };
        require(!self.listing.iter().any(is_later), "older data is chosen")
    }

    pub(super) fn hand_over(&mut self, at: usize, name: &str) {
        if self.live(at, name).is_none() {
            return;
        }
        let own = self.own(at, name);
        if own.confirmed && Tree::of(&self.listing, &own.subject).other_heads(&own).is_empty() {
            let backup = self.back_up(
                at,
                name,
                own,
                Listed {
                    handed_over: true,
                    ..Listed::default()
                },
            );
            let standby = Follower {
                point: point_at(&backup),
                truth: self.truth(&backup).clone(),
            };
            self.clusters[at].standbys.insert(name.into(), standby);
        }
    }

    /// Returns whether the VM was started. A job that `crashes` ends after its marker.
    fn take(
        &mut self,
        at: usize,
        name: &str,
        handover: &Listed,
        crashes: bool,
    ) -> Result<bool, &'static str> {
        let (site, all) = (self.site(at), self.listing.clone());
        let tree = Tree::of(&all, &handover.ancestry.subject);
        if !tree.takers(handover, &site).is_empty() {
            self.seen.insert("a taken handover is refused");
            self.listing
                .retain(|one| !site.has_tried(one, handover) || self.taken.contains(&handover.id));
            return Ok(false);
        }
        let new = fork(
            &handover.ancestry,
            &Fresh {
                branch: site.taking(handover),
                ..self.fresh(at)
            },
            true,
        );
        let is_repeated = all.iter().any(|one| site.has_tried(one, handover));
        match is_repeated {
            true => _ = self.seen.insert("a failover is repeated after its marker"),
            false => self.mark(at, handover, new.clone()),
        }
        if !crashes {
            // This site may have started the VM before, and deleted it.
            require(
                self.taken.insert(handover.id.clone()) || is_repeated,
                "a handover starts a second copy",
            )?;
            self.check_current(handover)?;
            self.put(at, name, self.truth(handover).clone(), false);
            self.track(at, name, new, Findings::default());
        }
        Ok(!crashes)
    }

    pub(super) fn fail_over(&mut self, at: usize, name: &str, crashes: bool) -> Checked {
        if self.clusters[at].standbys.contains_key(name)
            && let Some((backup, name)) = self.sync(at, name)?
            && backup.handed_over
            && backup.site != self.clusters[at].site.id
        {
            self.take(at, &name, &backup, crashes)?;
        }
        Ok(())
    }

    pub(super) fn take_back(&mut self, at: usize, name: &str) -> Checked {
        let cluster = &self.clusters[at];
        let point = cluster.standbys.get(name).map(|standby| &standby.point);
        let point = point.filter(|point| cluster.vms.contains_key(name) && point.site == cluster.site.id);
        let handover = point.and_then(|point| {
            self.listing
                .iter()
                .find(|one| Some(&one.id) == point.backup.as_ref())
        });
        if let Some(handover) = handover.filter(|one| one.handed_over).cloned()
            && self.take(at, name, &handover, false)?
        {
            self.seen.insert("a handover is taken back");
        }
        Ok(())
    }

    pub(super) fn force(&mut self, at: usize, name: &str, reaches: bool) -> Checked {
        if !self.clusters[at].standbys.contains_key(name) {
            return Ok(());
        }
        let synced = if reaches { self.sync(at, name)? } else { None };
        let name = &synced.map_or(name.into(), |(_, now)| now);
        let Follower { point, truth } = self.clusters[at].standbys[name].clone();
        let (all, fresh) = (
            if reaches { self.listing.clone() } else { Vec::new() },
            self.fresh(at),
        );
        let place = place_of(name, &point, &self.site(at), &all).unwrap();
        let (new, _) = Tree::of(&all, &place.subject).overrule(&place, &fresh);
        self.forced.insert(truth.vm, self.time);
        self.put(at, name, truth, false);
        self.track(
            at,
            name,
            new,
            Findings {
                rival: None,
                unannounced: self.bug != Some(Bug::NoMarker),
            },
        );
        if reaches {
            self.taken.extend(point.backup);
            self.announce(at, name);
        }
        Ok(())
    }

    fn announce(&mut self, at: usize, name: &str) -> bool {
        let Tracking {
            mut ancestry,
            findings,
        } = self.copy(at, name).tracking.clone().unwrap();
        let last = Tree::of(&self.listing, &ancestry.subject)
            .line(&ancestry)
            .pop()
            .cloned();
        let started =
            last.filter(|last| findings[""].unannounced && Some(&last.ancestry.at) == ancestry.past.last());
        ancestry.at.count = 0;
        started.map(|started| self.mark(at, &started, ancestry)).is_some()
    }

    pub(super) fn claim(&mut self, at: usize, name: &str) {
        if let Some(vm) = self.live(at, name).map(|copy| copy.truth.vm) {
            let own = self.own(at, name);
            let fresh = Fresh {
                maker: own.maker.clone(),
                ..self.fresh(at)
            };
            let (new, _) = Tree::of(&self.listing, &own.subject).claim(&own, &self.site(at), &fresh);
            self.forced.insert(vm, self.time);
            (self.copy(at, name).is_practice, self.copy(at, name).since) = (false, self.time);
            self.back_up(at, name, new, Listed::default());
        }
    }

    /// `standby follow --replace` for a VM that this site has.
    pub(super) fn follow_instead(&mut self, at: usize, name: &str) -> Checked {
        let site = self.site(at);
        let own = site.named(name, true).filter(|_| self.live(at, name).is_some());
        let found = own.and_then(|own| {
            let place = Tree::of(&self.listing, &own.id).place(&site, own)?;
            replacement(name, (Some(&own.id), None), &site, &self.listing)
                .filter(|one| is_related(&one.ancestry, &place))
        });
        if let Some(backup) = found {
            require(
                self.truth(backup).vm == self.clusters[at].vms[name].truth.vm,
                "another VM is overwritten",
            )?;
            let standby = Follower {
                point: point_at(backup),
                truth: self.truth(backup).clone(),
            };
            self.clusters[at].standbys.insert(name.into(), standby);
            self.seen.insert("a rival is given up");
        }
        Ok(())
    }

    /// `backup restore NAME`, with `--replace` if the VM is there. Only a new VM that it `keeps` is made.
    pub(super) fn restore(&mut self, at: usize, name: &str, keeps: bool) -> Checked {
        let (site, all) = (self.site(at), self.listing.clone());
        let Ok(Some(subject)) = subject_named(&all, &site, name, true) else {
            return Ok(());
        };
        let tree = Tree::of(&all, subject);
        let Some(chosen) = tree.valid(&site).ok().and_then(|mut line| line.pop()) else {
            self.seen.insert("a restore needs a choice");
            return Ok(());
        };
        if let Some(copy) = self.live(at, name).cloned() {
            let is_planted = self.bug == Some(Bug::RestoreNewest);
            let chosen = if is_planted {
                tree.0[tree.0.len() - 1]
            } else {
                chosen
            };
            if is_planted || continues(&self.own(at, name), &chosen.ancestry.at) {
                let truth = self.truth(chosen);
                require(truth.vm == copy.truth.vm, "another VM is overwritten")?;
                let is_own = self.truths[&chosen.id].1 == self.clusters[at].number;
                require(
                    copy.truth.writes.starts_with(&truth.writes) || is_own,
                    "another branch is restored over a VM",
                )?;
            }
        } else if site.subject(subject).is_none() {
            self.check_current(chosen)?;
            let truth = self.truth(chosen).clone();
            if keeps
                && chosen.name == name
                && self.is_free(at, name)
                && self.clusters[at]
                    .standbys
                    .values()
                    .all(|other| other.truth.vm != truth.vm)
            {
                let new = tree.restored(&site, chosen, &self.fresh(at));
                self.copied.insert(truth.vm);
                self.put(at, name, truth, !new.confirmed);
                self.track(at, name, new, Findings::default());
            }
        }
        Ok(())
    }

    /// The leader looks at the repository.
    pub(super) fn poll(&mut self, at: usize) -> Checked {
        for name in NAMES {
            let Some(copy) = self
                .live(at, name)
                .filter(|copy| copy.tracking.is_some())
                .cloned()
            else {
                continue;
            };
            if self.announce(at, name) {
                self.seen.insert("a marker is written late");
            }
            let own = self.own(at, name);
            let since = copy.since.max(own.since);
            self.review(at, name, own);
            let has_alert = self
                .site(at)
                .named(name, true)
                .unwrap()
                .findings("")
                .rival
                .is_some();
            let is_second = |other: usize, name: &str| {
                let second = self
                    .live(other, name)
                    .filter(|second| other != at && second.truth.vm == copy.truth.vm);
                let is_new = |one: &Listed, second: &Copy| {
                    let (truth, maker) = &self.truths[&one.id];
                    *maker == self.clusters[other].number
                        && truth.vm == copy.truth.vm
                        && one.time > since.max(second.since)
                };
                second.is_some_and(|second| self.listing.iter().any(|one| is_new(one, second)))
            };
            if (0..3).any(|other| NAMES.iter().any(|name| is_second(other, name))) {
                self.seen.insert("a second copy is noticed");
                require(has_alert, "a second copy is not noticed")?;
            }
            require(
                !has_alert
                    || self.forced.contains_key(&copy.truth.vm)
                    || self.copied.contains(&copy.truth.vm),
                "an alert has no cause",
            )?;
        }
        Ok(())
    }
}
