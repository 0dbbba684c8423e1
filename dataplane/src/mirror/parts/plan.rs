//! Computes the target content of an extent from the digests of its replicas. Pure functions.
//!
//! The in-sync replica with the highest version wins. A rebuilding replica can win only if it was already equal in the
//! region and all in-sync replicas have unknown blocks. For a block that is bad on the winner, the sources are, in
//! order: data that matches the winner's record, data that matches the newest other in-sync record, and, only if the
//! caller allows adoption, any data that a device returned. A block without a source is recorded as lost, or left
//! unchanged if no other replica depends on it.
//!
//! Equal checksums are not equal bytes. So a replica whose record is not the winner's gets all blocks. A stale one is a
//! source only if it has the winner's record and is not in doubt, or to keep a block with CRC-32U from being lost.
//! Ordinary data can hold a CRC-32C constant, so such a block may be an overwritten one.
//!
//! In epoch zero, two records without data and without lost blocks are equal whatever their versions, since a store may
//! forget the record of an empty extent at any time. In later epochs a zero hides older data, and differs from an absent
//! block.

use crate::checksum::Crc;
use crate::ids::{BLOCK, BLOCKS_PER_EXTENT, BlockMask, EXTENTS_PER_REGION, Version};
use crate::planted::{self, Bug};
use crate::replica::{ExtentDigest, ExtentImage, Sum};

/// Limit of replicas that take part.
pub(crate) const VIEWS_MAX: usize = crate::config::REPLICAS_MAX;

/// One replica's view of the extent.
#[derive(Clone, Copy, Debug)]
pub(crate) struct View<'a> {
    pub(crate) digest: &'a ExtentDigest,
    pub(crate) in_sync: bool,
    /// The replica is rebuilding, was made equal in this region, and has received every write since.
    pub(crate) whole: bool,
    pub(crate) suspect: bool,
    /// After a crash, the record may name a write whose data is missing, or lack one whose data is there.
    pub(crate) in_doubt: bool,
}

/// Inputs of a plan other than the views.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Terms {
    /// The records are above epoch zero.
    pub(crate) is_upper: bool,
    /// All in-sync replicas have the region in doubt: content of a device may be adopted.
    pub(crate) adopt: bool,
    /// The region was given up: a block of zeros may be one that was lost.
    pub(crate) given_up: bool,
}

/// Where a block's data comes from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Source {
    /// There is no data, or no replica has it.
    #[default]
    None,
    /// The replica's block is good.
    Good(u8),
    /// The raw device content, regardless of the replica's record.
    Raw(u8),
    /// The data is in the memory of the resync.
    Given,
}

/// The changes that make an extent equal on all replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Plan {
    /// The target record. If `changed` is set, it needs a new version.
    pub(crate) image: ExtentImage,
    /// No replica has exactly this content.
    pub(crate) changed: bool,
    /// The record is known to be missing on all replicas.
    pub(crate) is_missing: bool,
    /// Where each block comes from.
    pub(crate) source: [Source; BLOCKS_PER_EXTENT],
    /// Blocks adopted from a device though no record matches.
    pub(crate) adopted: BlockMask,
    /// The adopted blocks that come from a stale replica. They have the right checksum, but may be older.
    pub(crate) stale: BlockMask,
    /// Blocks newly recorded lost.
    pub(crate) lost: BlockMask,
    /// Blocks of which no in-sync replica knows whether they ever had data.
    pub(crate) unknown: BlockMask,
    /// For each replica that has to change: the blocks to send.
    pub(crate) install: [Option<BlockMask>; VIEWS_MAX],
    /// Replicas whose record is right: only bad data is written again.
    pub(crate) repairs: u8,
}

impl Plan {
    /// The blocks whose last content is given up.
    pub(crate) fn given_up(&self) -> BlockMask {
        self.lost | self.stale
    }
}

fn empty(image: &ExtentImage, is_upper: bool) -> bool {
    match is_upper {
        true => image.version == Version::ZERO,
        false => image.valid == 0 && image.lost == 0,
    }
}

fn same(one: &ExtentImage, other: &ExtentImage, is_upper: bool) -> bool {
    empty(one, is_upper) && empty(other, is_upper)
        || one.version == other.version
            && one.valid == other.valid
            && one.zero == other.zero
            && one.lost == other.lost
            && (0..BLOCKS_PER_EXTENT).all(|i| one.valid >> i & 1 == 0 || one.sum(i) == other.sum(i))
}

/// Holes that may have held data before the replica lost records.
fn unknown(digest: &ExtentDigest) -> BlockMask {
    digest.bad & !digest.image.valid & !digest.image.lost
}

fn good(digest: &ExtentDigest, block_no: usize) -> bool {
    digest.image.valid >> block_no & 1 != 0 && digest.bad >> block_no & 1 == 0
}

fn found(digest: &ExtentDigest, block_no: usize) -> Option<Sum> {
    (digest.bad >> block_no & 1 != 0 && digest.unreadable >> block_no & 1 == 0)
        .then(|| (digest.image.sum(block_no).0, digest.found[block_no]))
}

/// Whether the replicas have equal records and no bad block in any extent, so that no plan would change them.
pub(crate) fn agree<'a>(
    mut replicas: impl Iterator<Item = &'a [ExtentDigest; EXTENTS_PER_REGION]>,
    is_upper: bool,
) -> bool {
    let Some(first) = replicas.next() else {
        return false;
    };
    let is_whole = |extent: &ExtentDigest| extent.bad == 0 && !extent.is_missing();
    let is_equal = |(a, block_no): (&ExtentDigest, &ExtentDigest)| {
        is_whole(block_no) && same(&a.image, &block_no.image, is_upper)
    };
    first.iter().all(is_whole) && replicas.all(|other| first.iter().zip(other).all(is_equal))
}

/// Plans an extent. Returns none if there is no in-sync replica.
pub(crate) fn plan(views: &[View<'_>], terms: Terms) -> Option<Plan> {
    let first = plan_as(views, terms, false)?;
    let unsure = (0..BLOCKS_PER_EXTENT)
        .any(|block_no| first.image.valid >> block_no & 1 != 0 && first.source[block_no] == Source::None);
    // A replica that is being rebuilt cannot count as equal to one whose block is unreadable.
    if unsure && (first.install.iter().any(Option::is_some) || views.iter().any(|view| !view.in_sync)) {
        return plan_as(views, terms, true);
    }
    Some(first)
}

fn plan_as(views: &[View<'_>], terms: Terms, record_lost: bool) -> Option<Plan> {
    // In-sync replicas, undamaged first, then newest first.
    let mut order = [0u8; VIEWS_MAX];
    let mut n = 0;
    let mut in_sync = views.iter().filter(|view| view.in_sync);
    let is_unsure = |view: &View<'_>| unknown(view.digest) != 0 || view.digest.is_missing();
    let forgotten = in_sync.all(is_unsure);
    for (i, view) in views.iter().enumerate() {
        if view.in_sync || forgotten && view.whole {
            order[n] = i as u8;
            n += 1;
        }
    }
    let order = &mut order[..n];
    order.sort_by_key(|&i| {
        let view = &views[usize::from(i)];
        (
            is_unsure(view),
            view.suspect,
            view.in_doubt && planted::on(Bug::DoubtBeatsVersion),
            !view.digest.image.version.0,
            !view.digest.is_missing(),
            i,
        )
    });
    let winner = usize::from(*order.first()?);
    let base = views[winner].digest;
    let mut plan = Plan {
        image: base.image,
        // No replica has the record. A new one keeps older data from showing in its place.
        changed: base.is_missing(),
        is_missing: base.is_missing(),
        lost: if base.is_missing() { base.image.lost } else { 0 },
        ..Plan::default()
    };
    for block_no in 0..BLOCKS_PER_EXTENT {
        let bit: BlockMask = 1 << block_no;
        let unknown = unknown(base) & bit != 0;
        if base.image.valid & bit == 0 && !unknown {
            continue;
        }
        let wanted = (!unknown).then_some(base.image.sum(block_no));
        let choice = choose(views, order, block_no, wanted, terms).or_else(|| {
            let crc = wanted.filter(|&(kind, _)| record_lost && kind == Crc::U)?;
            let source = with_checksum((0..).zip(views.iter().map(|view| view.digest)), block_no, crc)?;
            (plan.stale, plan.adopted, plan.changed) = (plan.stale | bit, plan.adopted | bit, true);
            Some(Choice::Data(source, crc))
        });
        let (source, crc) = match choice {
            Some(Choice::Data(source, crc)) => (source, crc),
            Some(Choice::Hole { is_zero }) => {
                let before = plan.image;
                plan.image.valid &= !bit;
                plan.image.zero = plan.image.zero & !bit | if is_zero || !terms.is_upper { bit } else { 0 };
                plan.image.lost &= !bit;
                plan.image.set_sum(block_no, Sum::default());
                plan.changed |= !terms.is_upper || plan.image != before;
                // No replica has confirmed the hole, so the block may also have rotted.
                let is_torn = |&i: &u8| views[usize::from(i)].digest.first & bit != 0;
                plan.adopted |= if order.iter().all(is_torn) { bit } else { 0 };
                continue;
            }
            // The record may be older than the last one, though it says zero.
            None if record_lost || unknown && base.image.zero & bit != 0 => {
                plan.image.valid &= !bit;
                plan.image.zero &= !bit;
                plan.image.lost |= bit;
                plan.image.set_sum(block_no, Sum::default());
                plan.lost |= bit;
                plan.changed = true;
                continue;
            }
            None => {
                plan.unknown |= if unknown { bit } else { 0 };
                continue;
            }
        };
        plan.source[block_no] = source;
        if wanted != Some(crc) {
            plan.changed = true;
            plan.image.valid |= bit;
            plan.image.zero &= !bit;
            plan.image.set_sum(block_no, crc);
            let recorded = order.iter().any(|&i| {
                let image = &views[usize::from(i)].digest.image;
                image.valid & bit != 0 && image.sum(block_no) == crc
            });
            plan.adopted |= if recorded { 0 } else { bit };
        }
    }
    plan_installs(&mut plan, views, &base.image, terms);
    Some(plan)
}

/// Decides what each replica has to get, once the plan has its target. `base` is the record that the plan began with.
fn plan_installs(plan: &mut Plan, views: &[View<'_>], base: &ExtentImage, terms: Terms) {
    for (i, view) in views.iter().enumerate() {
        let there = &view.digest.image;
        let has_record = same(there, base, terms.is_upper) || planted::on(Bug::KeepByChecksum);
        let mut write = 0;
        for block_no in 0..BLOCKS_PER_EXTENT {
            let has = plan.source[block_no] == Source::Good(i as u8)
                || has_record
                    && good(view.digest, block_no)
                    && there.sum(block_no) == plan.image.sum(block_no);
            if plan.image.valid >> block_no & 1 != 0 && plan.source[block_no] != Source::None && !has {
                write |= 1 << block_no;
            }
        }
        // An unknown hole alone needs no install, because settling the region resolves it. But a block that is known to
        // be zero elsewhere and unknown here needs one, because this replica's region may have been given up.
        let unsure = plan.image.zero & !there.zero & unknown(view.digest) | plan.unknown & there.zero != 0;
        let forgotten =
            planted::on(Bug::RebuildForgetsTrims) && !view.in_sync && empty(&plan.image, terms.is_upper);
        if (plan.changed || !same(there, &plan.image, terms.is_upper) || write != 0 || unsure) && !forgotten {
            plan.install[i] = Some(write);
            plan.repairs |=
                u8::from(!plan.changed && !unsure && same(there, &plan.image, terms.is_upper)) << i;
        }
    }
}

/// The target content of a block.
enum Choice {
    /// Data from this source, with this checksum.
    Data(Source, Sum),
    /// A hole: the block is zero or absent, and no later write of it was made durable.
    Hole { is_zero: bool },
}

/// The first of the replicas whose block `block_no` has this checksum: by its record, or else by what its device returned.
fn with_checksum<'a>(
    mut replicas: impl Iterator<Item = (u8, &'a ExtentDigest)> + Clone,
    block_no: usize,
    crc: Sum,
) -> Option<Source> {
    let is_recorded =
        |(_, digest): &(u8, &ExtentDigest)| good(digest, block_no) && digest.image.sum(block_no) == crc;
    let recorded = replicas.clone().find(is_recorded);
    recorded.map(|(i, _)| Source::Good(i)).or_else(|| {
        let raw = replicas.find(|(_, digest)| found(digest, block_no) == Some(crc));
        raw.map(|(i, _)| Source::Raw(i))
    })
}

/// Where block `block_no` comes from, and its checksum.
fn choose(
    views: &[View<'_>],
    order: &[u8],
    block_no: usize,
    wanted: Option<Sum>,
    terms: Terms,
) -> Option<Choice> {
    let in_sync = || order.iter().map(|&i| (i, views[usize::from(i)].digest));
    let others = || {
        views
            .iter()
            .enumerate()
            .filter(|(_, view)| !view.in_sync)
            .map(|(i, view)| (i as u8, view.digest))
    };
    if let Some(crc) = wanted {
        let winner = &views[usize::from(order[0])].digest.image;
        let is_current = |&(i, digest): &(u8, &ExtentDigest)| {
            let view = &views[usize::from(i)];
            view.whole
                || !view.in_doubt && same(&digest.image, winner, terms.is_upper)
                || planted::on(Bug::RepairFromStale)
        };
        if let Some(source) = with_checksum(in_sync().chain(others().filter(is_current)), block_no, crc) {
            return Some(Choice::Data(source, crc));
        }
    }
    // An intact older state is acceptable: if the write of the block had been acknowledged, this replica would have it.
    // The same holds for a rebuilding replica that was equal.
    for (i, digest) in in_sync().chain(others().filter(|&(i, _)| views[usize::from(i)].whole)) {
        if good(digest, block_no) {
            return Some(Choice::Data(Source::Good(i), digest.image.sum(block_no)));
        }
        let bit: BlockMask = 1 << block_no;
        let image = &digest.image;
        if (image.valid | image.lost | digest.bad) & bit == 0 {
            return Some(Choice::Hole {
                is_zero: image.zero & bit != 0,
            });
        }
    }
    for (_, record) in in_sync().filter(|(_, digest)| digest.image.valid >> block_no & 1 != 0) {
        for (i, digest) in in_sync() {
            if found(digest, block_no) == Some(record.image.sum(block_no)) {
                return Some(Choice::Data(Source::Raw(i), record.image.sum(block_no)));
            }
        }
    }
    if terms.adopt && wanted.is_some() {
        let is_lost = |&(kind, crc): &Sum| terms.given_up && crc == kind.of(&[0; BLOCK]);
        let is_first = |digest: &ExtentDigest| digest.first >> block_no & 1 != 0;
        for (i, digest) in in_sync().filter(|(_, digest)| !is_first(digest)) {
            if let Some(crc) = found(digest, block_no).filter(|sum| !is_lost(sum)) {
                return Some(Choice::Data(Source::Raw(i), crc));
            }
        }
        // The sectors that a torn first write did not reach have zeros, and their old content is in an older record.
        if in_sync().any(|(_, digest)| is_first(digest) && found(digest, block_no).is_some()) {
            return Some(Choice::Hole { is_zero: false });
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checksum::crc32c;

    fn digest(version: u64, blocks: &[(usize, u32)]) -> ExtentDigest {
        let mut digest = ExtentDigest::default();
        digest.image.version = Version(version);
        for &(b, crc) in blocks {
            digest.image.valid |= 1 << b;
            digest.image.crcs[b] = crc;
        }
        digest
    }

    fn bad(mut digest: ExtentDigest, b: usize, found: Option<u32>) -> ExtentDigest {
        digest.bad |= 1 << b;
        match found {
            Some(crc) => digest.found[b] = crc,
            None => digest.unreadable |= 1 << b,
        }
        digest
    }

    fn plan_of(replicas: &[(&ExtentDigest, bool)], adopt: bool) -> Plan {
        let views: Vec<_> = replicas
            .iter()
            .map(|&(digest, in_sync)| View {
                digest,
                in_sync,
                whole: false,
                suspect: false,
                in_doubt: false,
            })
            .collect();
        let terms = Terms {
            adopt,
            ..Terms::default()
        };
        plan(&views, terms).unwrap()
    }

    /// The digest of a replica that lost the extent's record.
    fn forgot() -> ExtentDigest {
        ExtentDigest {
            bad: !0,
            unreadable: !0,
            ..ExtentDigest::default()
        }
    }

    #[test]
    fn unknown_blocks_are_restored_only_from_a_replica_that_was_equal() {
        let (sole, other) = (forgot(), digest(9, &[(0, 1)]));
        for whole in [false, true] {
            let view = |digest, in_sync| View {
                digest,
                in_sync,
                whole: whole && !in_sync,
                suspect: in_sync,
                in_doubt: in_sync,
            };
            let plan = plan(&[view(&sole, true), view(&other, false)], Terms::default()).unwrap();
            assert_eq!(plan.unknown, if whole { 0 } else { !0 });
            assert_eq!(
                plan.install[..2],
                if whole { [Some(1), None] } else { [None, Some(0)] }
            );
        }
    }

    #[test]
    fn zeros_on_a_rebuilding_replica_do_not_resolve_unknown_blocks() {
        let (sole, mut other) = (forgot(), digest(9, &[]));
        other.image.zero = !0;
        let plan = plan_of(&[(&sole, true), (&other, false)], false);
        assert_eq!((plan.unknown, plan.install[1]), (!0, Some(0)));
    }

    #[test]
    fn zeros_are_not_adopted_in_a_given_up_region() {
        let torn = bad(digest(9, &[(0, 5)]), 0, Some(crc32c(&[0; BLOCK])));
        for given_up in [false, true] {
            let view = View {
                digest: &torn,
                in_sync: true,
                whole: false,
                suspect: false,
                in_doubt: false,
            };
            let plan = plan(
                &[view],
                Terms {
                    adopt: true,
                    given_up,
                    is_upper: false,
                },
            )
            .unwrap();
            assert_eq!(plan.adopted, u16::from(!given_up));
        }
    }

    #[test]
    fn the_highest_version_wins_and_all_its_blocks_are_sent_whatever_their_checksums() {
        let (a, b) = (digest(7, &[(0, 1), (1, 2)]), digest(9, &[(0, 1), (1, 3)]));
        let plan = plan_of(&[(&a, true), (&b, true)], false);
        assert_eq!((plan.image, plan.changed), (b.image, false));
        assert_eq!(
            (plan.install[0], plan.install[1], plan.repairs),
            (Some(3), None, 0)
        );
        assert_eq!(plan.source[..2], [Source::Good(1); 2]);
    }

    fn view(digest: &ExtentDigest, in_sync: bool, in_doubt: bool) -> View<'_> {
        View {
            digest,
            in_sync,
            whole: false,
            suspect: false,
            in_doubt,
        }
    }

    /// The clean replica is an older copy of its disk, and the other one has crashed after a flush.
    #[test]
    fn a_replica_in_doubt_wins_with_a_higher_version() {
        let (older, crashed) = (digest(7, &[(0, 1)]), digest(9, &[(0, 1)]));
        planted::holds_without(Bug::DoubtBeatsVersion, || {
            let views = [view(&older, true, false), view(&crashed, true, true)];
            plan(&views, Terms::default()).unwrap().install[..2] == [Some(1), None]
        });
    }

    #[test]
    fn a_stale_block_that_may_be_older_is_adopted_only_by_crc_32u() {
        // The source of a rotten block, and whether it is adopted and lost.
        let outcome = |kind, version, in_doubt| {
            let [mut rotten, mut stale] =
                [bad(digest(9, &[(0, 1)]), 0, Some(77)), digest(version, &[(0, 1)])];
            rotten.image.set_sum(0, (kind, 1));
            stale.image.set_sum(0, (kind, 1));
            let views = [view(&rotten, true, false), view(&stale, false, in_doubt)];
            let plan = plan(&views, Terms::default()).unwrap();
            assert_eq!(plan.given_up(), plan.adopted | plan.image.lost);
            (plan.source[0], plan.adopted, plan.image.lost)
        };
        for (kind, unsure) in [(Crc::U, (Source::Good(1), 1, 0)), (Crc::C, (Source::None, 0, 1))] {
            assert_eq!(outcome(kind, 9, false), (Source::Good(1), 0, 0));
            planted::holds_without(Bug::RepairFromStale, || {
                [outcome(kind, 9, true), outcome(kind, 8, false)] == [unsure; 2]
            });
        }
    }

    #[test]
    fn a_rebuilding_replica_loses_whatever_its_version() {
        let (source, target) = (digest(0, &[]), digest(9, &[(3, 1)]));
        let plan = plan_of(&[(&source, true), (&target, false)], false);
        assert_eq!(plan.install[..2], [None, Some(0)]);
        assert_eq!(plan.image.version, Version::ZERO);
    }

    #[test]
    fn a_bad_block_comes_from_a_good_copy() {
        let a = bad(digest(9, &[(0, 1)]), 0, Some(77));
        let b = digest(9, &[(0, 1)]);
        let plan = plan_of(&[(&a, true), (&b, true)], true);
        assert_eq!((plan.source[0], plan.changed), (Source::Good(1), false));
        assert_eq!(
            (plan.install[0], plan.install[1], plan.repairs),
            (Some(1), None, 1)
        );
    }

    #[test]
    fn data_that_matches_an_older_record_beats_adoption() {
        let a = bad(digest(9, &[(0, 5)]), 0, Some(4));
        let b = bad(digest(8, &[(0, 4)]), 0, Some(99));
        let plan = plan_of(&[(&a, true), (&b, true)], true);
        assert_eq!((plan.source[0], plan.image.crcs[0]), (Source::Raw(0), 4));
        assert!(plan.changed && plan.adopted == 0);
    }

    #[test]
    fn a_torn_first_write_becomes_a_hole_again_where_an_intact_replica_never_had_it() {
        let torn = bad(digest(9, &[(0, 5), (1, 6)]), 0, Some(77));
        let before = digest(8, &[(1, 6)]);
        for adopt in [false, true] {
            let plan = plan_of(&[(&torn, true), (&before, true)], adopt);
            assert_eq!(
                (plan.image.valid, plan.image.zero, plan.lost, plan.adopted),
                (2, 1, 0, 0)
            );
            assert!(plan.changed && plan.install[..2].iter().all(Option::is_some));
        }
        let mut lost = digest(8, &[(1, 6)]);
        lost.image.lost = 1;
        let plan = plan_of(&[(&torn, true), (&lost, true)], false);
        assert_eq!(
            plan.image.valid & 1 & !plan.image.lost,
            plan.image.valid & 1,
            "a lost block must not become a hole"
        );
        assert_eq!(plan.image.zero & 1, 0);
    }

    #[test]
    fn adoption_needs_permission_and_a_readable_block() {
        let a = bad(digest(9, &[(0, 5)]), 0, None);
        let b = bad(digest(9, &[(0, 5)]), 0, Some(6));
        let plan = plan_of(&[(&a, true), (&b, true)], true);
        assert_eq!((plan.source[0], plan.adopted), (Source::Raw(1), 1));
        assert_eq!(plan.install[..2], [Some(1), Some(1)]);
        let plan = plan_of(&[(&a, true), (&b, true)], false);
        assert_eq!(
            (plan.lost, plan.install[0]),
            (0, None),
            "the block stays unchanged while no other replica depends on it"
        );
        let target = digest(0, &[]);
        let plan = plan_of(&[(&a, true), (&b, true), (&target, false)], false);
        assert_eq!((plan.image.lost, plan.image.valid), (1, 0));
        assert_eq!(plan.install[..3], [Some(0), Some(0), Some(0)]);
    }

    /// Corruption reverted the only in-sync replica to an older record. Its data, written in place, is newer.
    #[test]
    fn an_equal_rebuilding_replica_repairs_a_reverted_record_with_or_without_holes() {
        for blocks in [15, 16] {
            let record = |version, first| {
                let rest = (1..blocks).map(|b| (b, b as u32 + 100));
                let list: Vec<_> = [(0, first)].into_iter().chain(rest).collect();
                digest(version, &list)
            };
            let mut sole = bad(record(8, 8), 0, Some(9));
            // The region is suspect, so its holes are unknown.
            let holes = !sole.image.valid;
            sole.bad |= holes;
            sole.unreadable |= holes;
            let whole = record(9, 9);
            let view = |digest, in_sync| View {
                digest,
                in_sync,
                whole: !in_sync,
                suspect: in_sync,
                in_doubt: in_sync,
            };
            let plan = plan(&[view(&sole, true), view(&whole, false)], Terms::default()).unwrap();
            assert_eq!(
                (plan.lost, plan.image.lost, plan.image.crcs[0]),
                (0, 0, 9),
                "{blocks} blocks"
            );
        }
    }
}
