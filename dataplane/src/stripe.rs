//! Decides the next step of a stripe from the records of its columns and of the mirror above it. Pure functions.
//!
//! Two rules keep every view readable at every moment:
//! * A stripe is written only while the mirror *hides* it: each of its extents has a record that knows all blocks, and that the
//!   same views show. So a torn stripe is never read.
//! * A record leaves the mirror only when its stripe is complete and has the same bytes.
//!
//! No progress is stored. After a crash the next plan goes on from what the disks have.

use crate::code::{ColumnMask, DATA_MAX, Scheme, members, those};
use crate::history::Epochs;
use crate::ids::{BlockMask, Version};
use crate::planted::{self, Bug};
use crate::replica::ExtentImage;

/// All records of a stripe have one version. These bits of it name the extents that take part; the others count as zeros.
pub const FILLED_BITS: u64 = (1 << DATA_MAX) - 1;

/// The extents that take part in the stripe of a version: at least two.
pub fn filled(version: Version) -> ColumnMask {
    (version.0 & FILLED_BITS) as ColumnMask
}

/// The columns that have a record of the stripe of a version.
pub fn stored(scheme: Scheme, version: Version) -> ColumnMask {
    if version == Version::ZERO {
        0
    } else {
        filled(version) | scheme.parity_mask()
    }
}

/// A record of an extent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Record {
    /// Its epoch.
    pub epoch: Version,
    /// Its content.
    pub image: ExtentImage,
}

/// The version of the stripe that the mirror may rely on, from some of its columns. Zero: there is none. `None`: they are too few
/// to tell. `blank` are the columns that certainly have no record, and `newest` is the highest version on the others.
pub fn find(scheme: Scheme, blank: ColumnMask, newest: Version) -> Option<Version> {
    // A complete stripe leaves at most k-2 columns blank. One more may have lost its record unnoticed.
    if blank.count_ones() >= scheme.data() {
        return Some(Version::ZERO);
    }
    let is_none = blank.count_ones() + 1 == scheme.data() || blank & scheme.parity_mask() != 0;
    (newest != Version::ZERO || is_none).then_some(newest)
}

/// How much a visit does.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Urge {
    /// It only removes stripes that are all trimmed, and zeros above no stripe. That takes no room, and not all replicas or columns.
    Trim,
    /// It finishes what was begun, and frees what was trimmed.
    Tidy,
    /// It also makes stripes, and rewrites those of which half is new.
    Cold,
    /// It rewrites a stripe for a single block.
    Eager,
    /// It only lifts, because the columns are to be dropped.
    Leave,
}

/// What is known of a stripe.
#[derive(Clone, Copy, Debug)]
pub struct Stripe<'a> {
    /// Its scheme.
    pub scheme: Scheme,
    /// The records of its columns, each with the index of the column.
    pub parts: &'a [(usize, Record)],
    /// The mirror's records of each of its k extents, newest first. All replicas have them.
    pub records: &'a [Vec<Record>],
    /// All views, with the cuts that may become snapshots.
    pub views: &'a [Epochs],
    /// A base lies beneath, so only records that know all their blocks join a stripe.
    pub has_base: bool,
    /// The extents in which no base has data, so that zeros read like absent blocks. Leaving one out is safe at any step.
    pub holes: ColumnMask,
}

/// What is done next. The masks are extents of the stripe.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Step {
    /// Nothing.
    #[default]
    Stay,
    /// Nothing can be done until a damaged record is repaired.
    Mend,
    /// Give these extents a record that knows all blocks, see [`Plan::lifted`].
    Lift(ColumnMask),
    /// Make the mirror durable, then write a stripe of these extents and remove all other records from the columns.
    Sink(ColumnMask),
    /// Make the columns durable, then remove the twins of these extents. Those in the stripe must first prove equal to it.
    Shed(ColumnMask),
}

/// A step, and what it works on.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// The step.
    pub step: Step,
    /// The version of the present stripe, or zero.
    pub version: Version,
    /// The epoch of the present or next stripe.
    pub epoch: Version,
    /// For each extent, the record that the same views show as the stripe.
    pub twins: [Option<Record>; DATA_MAX],
}

impl Plan {
    /// The record into which an extent is lifted, and the blocks that it has to get: from the stripe, or as zeros.
    ///
    /// No record of epoch zero lies above a stripe, since a store forgets its zeros. It gets an empty twin in epoch one instead,
    /// into which the next sweep merges it.
    pub fn lifted(&self, extent: usize) -> (Record, BlockMask) {
        let twin = self.twins[extent].unwrap_or(Record {
            epoch: self.epoch,
            ..Record::default()
        });
        let image = ExtentImage {
            zero: twin.image.zero,
            ..ExtentImage::default()
        };
        let record = if twin.epoch == Version::ZERO {
            Record {
                epoch: Version(1),
                image,
            }
        } else {
            twin
        };
        (record, !twin.image.known())
    }
}

impl Stripe<'_> {
    fn are_twins(&self, a: Version, b: Version) -> bool {
        self.views.iter().all(|view| view.shows(a) == view.shows(b)) || planted::on(Bug::SinkAcrossViews)
    }

    /// The oldest record of an extent, if it could become part of a stripe.
    fn candidate(&self, extent: usize) -> Option<Record> {
        let can_join = |Record { image, .. }: &Record| {
            image.valid != 0 && image.lost == 0 && (image.known() == BlockMask::MAX || !self.has_base)
        };
        self.records[extent].last().copied().filter(can_join)
    }

    /// The epoch in which a new stripe would have the most extents.
    fn best_epoch(&self) -> Version {
        let epochs =
            || members(self.scheme.data_mask()).filter_map(|extent| Some(self.candidate(extent)?.epoch));
        let best =
            epochs().max_by_key(|&epoch| epochs().filter(|&other| self.are_twins(epoch, other)).count());
        best.filter(|&epoch| {
            !self.are_twins(epoch, Version::ZERO) && !planted::on(Bug::StripeAlwaysEpochZero)
        })
        .unwrap_or_default()
    }

    /// Whether the columns have all of one stripe, and nothing else.
    fn is_complete(&self, version: Version) -> bool {
        let is_right = |(_, part): &(usize, Record)| part.image.version == version && part.image.lost == 0;
        let columns = self.parts.iter().fold(0, |all, (column, _)| all | 1 << column);
        let wanted = stored(self.scheme, version);
        self.parts.iter().all(is_right) && columns == wanted
    }

    /// Decides the next step.
    pub fn plan(&self, urge: Urge) -> Plan {
        let parts = || self.parts.iter().map(|(_, part)| part);
        let newest = parts().max_by_key(|part| part.image.version);
        let mut plan = Plan {
            version: newest.map_or(Version::ZERO, |part| part.image.version),
            epoch: newest.map_or_else(|| self.best_epoch(), |part| part.epoch),
            ..Plan::default()
        };
        if newest.is_some() && !self.views.iter().any(|view| view.shows(plan.epoch)) {
            plan.step = if urge == Urge::Leave {
                Step::Stay
            } else {
                Step::Sink(0)
            };
            return plan;
        }
        let all = self.scheme.data_mask();
        let named = parts().fold(0, |named, part| named | filled(part.image.version)) & all;
        for extent in members(all) {
            let is_twin = |record: &Record| self.are_twins(record.epoch, plan.epoch);
            plan.twins[extent] = match named >> extent & 1 {
                0 => self.candidate(extent).filter(is_twin),
                _ => self.records[extent].iter().copied().rfind(is_twin),
            };
        }
        let is_complete = self.is_complete(plan.version);
        let hides = |twin: Record| twin.image.known() == BlockMask::MAX && twin.epoch != Version::ZERO;
        let hidden = those(all, |extent| plan.twins[extent].is_some_and(hides));
        let zeroed = those(hidden, |extent| {
            plan.twins[extent].is_some_and(|twin| twin.image.zero == BlockMask::MAX)
        });
        plan.step = if urge == Urge::Leave {
            self.lift(&plan, named & !hidden).unwrap_or_default()
        } else if named != 0 && named & !(zeroed & self.holes) == 0 {
            Step::Sink(0)
        } else if urge == Urge::Trim {
            (named == 0)
                .then(|| self.shed(&mut plan, hidden))
                .flatten()
                .unwrap_or_default()
        } else if !is_complete && named & !hidden != 0 {
            Step::Mend
        } else if let Some(step) = is_complete.then(|| self.shed(&mut plan, hidden)).flatten() {
            step
        } else if let Some(next) = self.next_stripe(&plan, named, is_complete, urge) {
            let open = if planted::on(Bug::SinkWithoutLift) {
                next & !those(named, |extent| plan.twins[extent].is_some())
            } else {
                named | next
            };
            self.lift(&plan, open & !hidden).unwrap_or(Step::Sink(next))
        } else {
            Step::Stay
        };
        plan
    }

    fn lift(&self, plan: &Plan, extents: ColumnMask) -> Option<Step> {
        // A record of epoch zero beneath a twin has a bad block, or the sweep would have merged them.
        let is_stuck = |extent: usize| {
            let twins = self.records[extent]
                .iter()
                .filter(|record| self.are_twins(record.epoch, plan.epoch));
            plan.twins[extent].is_some_and(|twin| twin.epoch == Version::ZERO) && twins.count() > 1
        };
        (extents != 0).then(|| {
            if members(extents).any(is_stuck) {
                Step::Mend
            } else {
                Step::Lift(extents)
            }
        })
    }

    /// The records that a complete stripe makes needless: those from which it was made, and zeros that hide nothing.
    fn shed(&self, plan: &mut Plan, hidden: ColumnMask) -> Option<Step> {
        let mut extents = 0;
        for extent in members(self.scheme.data_mask()) {
            let is_filled = filled(plan.version) >> extent & 1 != 0;
            let is_needless = |Record { image, .. }: &Record| match is_filled {
                _ if image.known() == 0 => true,
                true => hidden >> extent & 1 != 0 && image.version < plan.version,
                false => image.valid | image.lost == 0 && self.holes >> extent & 1 != 0,
            };
            let record = match is_filled {
                true => plan.twins[extent],
                false if planted::on(Bug::ShedNewerFirst) => self.records[extent].first().copied(),
                false => self.records[extent].last().copied(),
            };
            if record.as_ref().is_some_and(is_needless) {
                (plan.twins[extent], extents) = (record, extents | 1 << extent);
            }
        }
        (extents != 0).then_some(Step::Shed(extents))
    }

    /// The extents of the next stripe, if it is worth writing.
    ///
    /// A clone reads the mirror and then a column, without a lock. So an extent leaves a stripe only if it reads the same without.
    fn next_stripe(
        &self,
        plan: &Plan,
        named: ColumnMask,
        is_complete: bool,
        urge: Urge,
    ) -> Option<ColumnMask> {
        let images = || plan.twins.iter().flatten().map(|twin| twin.image);
        let mut next = those(self.scheme.data_mask(), |extent| match plan.twins[extent] {
            Some(twin) => twin.image.zero != BlockMask::MAX || self.holes >> extent & 1 == 0,
            None => named >> extent & 1 != 0,
        });
        if next.count_ones() == 1 {
            next |= 1 << members(named & !next).next()?;
        }
        let fresh: u32 = images().map(|image| image.known().count_ones()).sum();
        let is_worth = match urge {
            _ if !is_complete || named & !next != 0 => true,
            Urge::Trim | Urge::Tidy | Urge::Leave => false,
            Urge::Cold => fresh > 0 && (named == 0 || 2 * fresh >= next.count_ones() * BlockMask::BITS),
            Urge::Eager => fresh > 0,
        };
        (is_worth && images().all(|image| image.lost == 0)).then_some(next)
    }
}

#[cfg(test)]
mod model;
