//! The branches of one VM or volume in a repository.
//!
//! The *tip* of a branch is its last backup. A *head* is a tip that no confirmed branch has replaced. One head is the usual case. With
//! several, the subject has gone on at two places, and only an operator can say which is the real one.

use std::collections::BTreeMap;

use unibody_state::{Ancestry, Findings, Place};

use super::{Fresh, Listed, Receipt, Site, Subject, continues, follows, fork, is_related, replaces, trim};

/// Most backups that an [`Unclear`] names.
const NAMED_MAX: usize = 5;

/// The backups of one subject, oldest first.
#[derive(Clone, Debug)]
pub struct Tree<'a>(pub Vec<&'a Listed>);

/// Several backups may be the current one. It is written as their list.
#[derive(Debug)]
pub struct Unclear<'a>(pub Vec<&'a Listed>);

impl std::fmt::Display for Unclear<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let newest = &self.0[self.0.len().saturating_sub(NAMED_MAX)..];
        f.write_str(&Vec::from_iter(newest.iter().map(ToString::to_string)).join(", "))
    }
}

fn branch(backup: &Listed) -> &String {
    &backup.ancestry.at.branch
}

/// Adds the place of an own backup to the past.
fn learn(ancestry: &mut Ancestry, place: &Place) {
    match ancestry.past.iter_mut().find(|left| left.branch == place.branch) {
        Some(left) => left.count = left.count.max(place.count),
        None if ancestry.at.branch == place.branch => {}
        None => ancestry.past.insert(0, place.clone()),
    }
    trim(&mut ancestry.past);
}

fn give_up(ancestry: &mut Ancestry, tip: &Listed) {
    ancestry.overruled.retain(|place| place.branch != *branch(tip));
    ancestry.overruled.push(tip.ancestry.at.clone());
    trim(&mut ancestry.overruled);
}

fn is_given_up(ancestry: &Ancestry, tip: &Listed) -> bool {
    let at = &tip.ancestry.at;
    (ancestry.overruled.iter()).any(|place| place.branch == at.branch && place.count >= at.count)
}

impl<'a> Tree<'a> {
    /// Takes the backups of a subject from a listing.
    pub fn of(all: &'a [Listed], subject: &str) -> Self {
        Tree(all.iter().filter(|one| one.ancestry.subject == subject).collect())
    }

    fn only(&self, is_kept: impl Fn(&Listed) -> bool) -> Self {
        Tree(self.0.iter().copied().filter(|one| is_kept(one)).collect())
    }

    fn related(&self, to: &Ancestry) -> Self {
        self.only(|one| is_related(&one.ancestry, to))
    }

    fn tips(&self) -> Vec<&'a Listed> {
        let mut tips = BTreeMap::<_, &Listed>::new();
        for &one in &self.0 {
            let tip = tips.entry(branch(one)).or_insert(one);
            if one.ancestry.at.count >= tip.ancestry.at.count {
                *tip = one;
            }
        }
        self.only(|one| tips[branch(one)].id == one.id).0
    }

    /// The heads, oldest first.
    pub fn heads(&self) -> Vec<&'a Listed> {
        let tips = self.tips();
        let is_replaced = |tip: &Listed| tips.iter().any(|other| replaces(&other.ancestry, branch(tip)));
        tips.iter().copied().filter(|tip| !is_replaced(tip)).collect()
    }

    /// The confirmed heads that are related to an ancestry, apart from its own branch and those that it has replaced or left.
    pub fn other_heads(&self, own: &Ancestry) -> Vec<&'a Listed> {
        let mut heads = self.related(own).heads();
        heads.retain(|head| {
            head.ancestry.confirmed && *branch(head) != own.at.branch && !follows(own, branch(head))
        });
        heads
    }

    /// The backups that an ancestry continues, and those of its own branch. The last one is the newest, whatever the clocks say.
    pub fn line(&self, of: &Ancestry) -> Vec<&'a Listed> {
        let mut line = self.only(|one| continues(of, &one.ancestry.at)).0;
        line.sort_by_key(|one| {
            let left = of.past.iter().position(|left| left.branch == *branch(one));
            (left.unwrap_or(usize::MAX), one.ancestry.at.count)
        });
        line
    }

    /// The current backup, for a site that does not have the subject. The tree must not be empty.
    ///
    /// # Errors
    /// If there are several heads, or a replaced branch has gone on for longer than the head.
    pub fn current(&self) -> Result<&'a Listed, Unclear<'a>> {
        let mut heads = self.heads();
        // A cluster has a UUID only once, so it has deleted the first of two such VMs.
        let is_successor = |later: &Listed, one: &Listed| {
            later.site == one.site
                && (one.is_released() || later.ancestry.maker == one.ancestry.maker)
                && later.order > one.order
                && !is_related(&later.ancestry, &one.ancestry)
        };
        let all = heads.clone();
        heads.retain(|one| !all.iter().any(|later| is_successor(later, one)));
        let [head] = heads[..] else {
            return Err(Unclear(if heads.is_empty() { self.tips() } else { heads }));
        };
        let mut later = self.tips();
        later.retain(|tip| {
            !continues(&head.ancestry, &tip.ancestry.at)
                && !is_given_up(&head.ancestry, tip)
                && tip.time > head.time.max(head.ancestry.since)
        });
        match later.is_empty() {
            true => Ok(head),
            false => Err(Unclear([vec![head], later].concat())),
        }
    }

    /// Where a VM or volume of this site is now. `proven` is a backup whose snapshot its volumes still have.
    pub fn own(&self, site: &Site, subject: &Subject, proven: Option<&Listed>, fresh: &Fresh) -> Ancestry {
        let stored = subject.tracking.as_ref().map(|known| &known.ancestry);
        let mut own = stored.cloned().unwrap_or_else(|| Ancestry {
            subject: subject.id.clone(),
            at: Place {
                branch: fresh.branch.clone(),
                count: 0,
            },
            maker: fresh.maker.clone(),
            since: fresh.time,
            ..Ancestry::default()
        });
        // After a rescue, later backups of this site may be those of the cluster that was copied.
        let is_new = stored.is_none();
        for tip in self.tips().into_iter().rev() {
            let is_proven = proven.is_some_and(|proven| branch(proven) == branch(tip));
            let is_own = match tip.is_released() {
                true => {
                    let has_its_volume = tip
                        .key
                        .as_ref()
                        .is_none_or(|(_, number)| *number == u64::from(subject.number));
                    let is_here =
                        tip.site.is_some() && tip.site == site.id && (has_its_volume || tip.taken_over);
                    (is_proven || is_here) && (is_new || site.rescues == 0)
                }
                false => is_proven && is_new && site.has_made(tip),
            };
            if is_own {
                let places = tip.ancestry.past.iter().chain([&tip.ancestry.at]);
                places.rev().for_each(|place| learn(&mut own, place));
            }
        }
        if is_new {
            let is_sure = |one: &&Listed| one.ancestry.confirmed && (site.rescues == 0 || site.has_made(one));
            own.confirmed = self.line(&own).last().is_none_or(is_sure);
        }
        // The control state has gone back, or a copy of it makes backups too.
        let is_overtaken =
            (self.0.iter()).any(|one| *branch(one) == own.at.branch && one.ancestry.at.count > own.at.count);
        match is_overtaken || own.maker != fresh.maker {
            true => fork(&own, fresh, false),
            false => own,
        }
    }

    /// Where other sites see a VM or volume of this site. `None` if it has no backup.
    pub fn place(&self, site: &Site, subject: &Subject) -> Option<Ancestry> {
        let own = self.own(site, subject, None, &site.fresh(0, 0));
        let last = || Some(self.line(&own).last()?.ancestry.clone());
        subject
            .tracking
            .as_ref()
            .map(|known| known.ancestry.clone())
            .or_else(last)
    }

    /// The backups that count as those of the subject at a site, oldest first. If the site has the subject, these are its own, unless
    /// another site has taken it over.
    ///
    /// # Errors
    /// As for [`Tree::current`].
    pub fn valid(&self, site: &Site) -> Result<Vec<&'a Listed>, Unclear<'a>> {
        let subject = self.0.first().and_then(|one| site.subject(&one.ancestry.subject));
        let own = subject.map(|subject| self.own(site, subject, None, &site.fresh(0, 0)));
        let is_replaced = |own: &Ancestry| {
            let last = self.line(own).pop().map(branch).unwrap_or(&own.at.branch);
            (self.other_heads(own).iter()).any(|head| replaces(&head.ancestry, last))
        };
        match own.filter(|own| !is_replaced(own)).map(|own| self.line(&own)) {
            Some(line) if !line.is_empty() => Ok(line),
            _ => Ok(self.line(&self.current()?.ancestry)),
        }
    }

    /// The ancestry of a VM or volume that is restored from a backup under its own name. It replaces the other branches only if this
    /// site had it last, and so knows that it is gone.
    pub fn restored(&self, site: &Site, backup: &Listed, fresh: &Fresh) -> Ancestry {
        let is_ended = |head: &&Listed| {
            head.ancestry.confirmed
                && !head.handed_over
                && site.has_made(head)
                && continues(&head.ancestry, &backup.ancestry.at)
        };
        match self.current().ok().filter(is_ended) {
            Some(head) => fork(&head.ancestry, fresh, true),
            None => fork(&backup.ancestry, fresh, false),
        }
    }

    /// Begins a branch that replaces all related ones. Returns it, and the tips that are given up for it.
    pub fn overrule(&self, from: &Ancestry, fresh: &Fresh) -> (Ancestry, Vec<&'a Listed>) {
        let (mut new, related) = (fork(from, fresh, true), self.related(from));
        let (heads, mut lost) = (related.heads(), related.tips());
        lost.retain(|tip| !continues(&new, &tip.ancestry.at));
        lost.retain(|tip| !is_given_up(from, tip));
        lost.iter().for_each(|tip| give_up(&mut new, tip));
        lost.retain(|tip| heads.contains(tip) || tip.time > from.since);
        (new, lost)
    }

    /// The same for an operator's claim. It also gives up the branches of older versions at other sites, since their forced failovers and
    /// restores have left no link.
    pub fn claim(&self, from: &Ancestry, site: &Site, fresh: &Fresh) -> (Ancestry, Vec<&'a Listed>) {
        let ((mut new, mut lost), mut old) = (self.overrule(from, fresh), self.heads());
        old.retain(|tip| tip.is_released() && tip.site != site.id && !is_related(&tip.ancestry, from));
        old.iter().for_each(|tip| give_up(&mut new, tip));
        lost.append(&mut old);
        (new, lost)
    }

    /// Looks for a sign that the subject is also in use elsewhere. A branch whose site has become a standby is overruled for good.
    pub fn review(
        &self,
        own: &mut Ancestry,
        site: &Site,
        before: &Findings,
        receipts: &[Receipt],
    ) -> Findings {
        let related = self.related(own);
        let (heads, mut rival) = (related.heads(), None);
        for tip in related.tips() {
            let is_alive = match follows(own, branch(tip)) {
                true => tip.time > own.since,
                false => heads.contains(&tip),
            };
            // A whole copy of this cluster has the same maker.
            let is_foreign =
                !site.has_made(tip) || follows(&tip.ancestry, &own.at.branch) || follows(own, branch(tip));
            if !is_alive || !is_foreign || continues(own, &tip.ancestry.at) || is_given_up(own, tip) {
                continue;
            }
            let mut ends = receipts.iter().filter_map(|receipt| receipt.ended.as_ref());
            let has_ended = ends.any(|end| end.branch == *branch(tip) && end.count >= tip.ancestry.at.count);
            if has_ended && !tip.handed_over && !follows(&tip.ancestry, &own.at.branch) {
                give_up(own, tip);
            } else {
                rival = Some(tip.to_string());
            }
        }
        Findings {
            rival,
            unannounced: before.unannounced && !self.0.iter().any(|one| *branch(one) == own.at.branch),
        }
    }

    /// The backups to which a schedule of this site applies its retention, oldest first.
    pub fn expiring(&self, own: &Ancestry, site: &Site) -> Vec<&'a Listed> {
        let others = self.other_heads(own);
        let is_own = |one: &Listed| {
            let is_from_here = one.site.is_none() || one.site == site.id;
            *branch(one) == own.at.branch || own.confirmed && is_from_here && continues(own, &one.ancestry.at)
        };
        let is_shared =
            |one: &Listed| (others.iter()).any(|other| continues(&other.ancestry, &one.ancestry.at));
        self.only(|one| one.scheduled && is_own(one) && !is_shared(one)).0
    }

    /// The backup that a standby should have, if the repository has it. That is never older than its `point`. A marker is none, since
    /// it adds no data and may be withdrawn.
    ///
    /// # Errors
    /// If several branches have replaced that of the point.
    pub(super) fn onward(&self, point: &Ancestry) -> Result<Option<&'a Listed>, Unclear<'a>> {
        let is_onward = |one: &Listed| match *branch(one) == point.at.branch {
            true => one.ancestry.at.count >= point.at.count,
            false => replaces(&one.ancestry, &point.at.branch),
        };
        let heads = self.only(is_onward).heads();
        match heads[..] {
            [] => Ok(None),
            [head] => {
                Ok((self.line(&head.ancestry).into_iter()).rfind(|one| !one.taken_over && is_onward(one)))
            }
            _ => Err(Unclear(heads)),
        }
    }

    /// The backups that show that a branch has gone on from a handover, or competes with it. This site's own attempt to take it
    /// is left out.
    pub fn takers(&self, handover: &Listed, site: &Site) -> Vec<&'a Listed> {
        let (at, rest) = (
            &handover.ancestry.at,
            self.only(|one| !site.has_tried(one, handover)),
        );
        let (others, mut tips) = (rest.other_heads(&handover.ancestry), rest.tips());
        tips.retain(|tip| tip.id != handover.id && (continues(&tip.ancestry, at) || others.contains(tip)));
        tips
    }

    /// Whether only this backup shows that its branch has replaced another one.
    pub fn is_sole_evidence(&self, backup: &Listed) -> bool {
        let heads = self.only(|one| one.id != backup.id).heads();
        heads.iter().any(|head| replaces(&backup.ancestry, branch(head)))
    }
}
