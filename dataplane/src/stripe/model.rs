//! Searches all states of one stripe in 2+1 that a few acts of a user reach, with any number of visits and crashes between them.
//!
//! The plans are the real ones. They are carried out as in `mirror/coding/visit.rs`, after a sweep as in `mirror/snapshots/sweep.rs`. An extent
//! has two halves, the replicas are equal, and no block is damaged.

use std::collections::HashMap;

use super::*;
use crate::history::{Fork, History};
use crate::ids::Generation;

const SCHEME: Scheme = Scheme::TwoOne;
const PARITY: usize = 2;
const HALVES: [BlockMask; 2] = [0x00ff, 0xff00];
const URGES: [Urge; 5] = [Urge::Trim, Urge::Tidy, Urge::Cold, Urge::Eager, Urge::Leave];
const VISITS_MAX: usize = 8;
/// Above the rank of every stripe.
const NOW: u8 = 9;

/// The content of half an extent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum Half {
    Absent,
    Zero,
    Base,
    /// Named by the set of views that should read it, which keeps the states few.
    Data(u8),
}
use Half::{Absent, Base, Data, Zero};

const FRESH: Half = Data(u8::MAX);

type Extent = [Half; 2];

/// A record of the mirror. It was written after the stripes up to its rank.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Upper {
    epoch: Version,
    rank: u8,
    halves: Extent,
}

/// A record of a column, with both extents that its stripe was made of.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Part {
    epoch: Version,
    rank: u8,
    extents: [Extent; 2],
}

impl Upper {
    fn new(epoch: Version, halves: Extent) -> Self {
        let rank = NOW;
        Upper { epoch, rank, halves }
    }

    fn record(&self) -> Record {
        let mut record = Record::default();
        (record.epoch, record.image.version) = (self.epoch, Version(u64::from(self.rank) << 8 | 0xff));
        for (half, blocks) in self.halves.into_iter().zip(HALVES) {
            match half {
                Absent => {}
                Zero => record.image.zero |= blocks,
                _ => record.image.valid |= blocks,
            }
        }
        record
    }

    fn bytes(&self) -> Extent {
        self.halves.map(|half| if half == Absent { Zero } else { half })
    }
}

impl Part {
    fn version(&self) -> Version {
        Version(u64::from(self.rank) << 8 | 0b11)
    }

    fn record(&self) -> Record {
        let mut record = Upper::new(self.epoch, [FRESH; 2]).record();
        record.image.version = self.version();
        record
    }
}

#[derive(Clone, Copy, Debug)]
enum Write {
    Put(usize, Upper),
    Remove(usize, Version),
    Column(usize, Option<Part>),
}

/// Writes that are under way together. A crash keeps any beginning of each list.
type Writes = Vec<Vec<Write>>;

#[derive(Clone, Copy, Debug)]
enum Act {
    /// Writes or zeroes a set of the four halves.
    Fill(u8, Half),
    Snapshot,
    Delete(usize),
    Restore(usize),
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct State {
    has_base: bool,
    /// The extents in which the base has data.
    base_data: ColumnMask,
    /// Newest first.
    mirror: [Vec<Upper>; 2],
    columns: [Option<Part>; 3],
    generation: u32,
    snapshots: Vec<Version>,
    forks: Vec<(Generation, Version)>,
    /// What each snapshot should read, and then the head.
    expected: Vec<[Extent; 2]>,
}

fn are_twins(views: &[Epochs], a: Version, b: Version) -> bool {
    views.iter().all(|view| view.shows(a) == view.shows(b))
}

fn is_shown(views: &[Epochs], epoch: Version) -> bool {
    views.iter().any(|view| view.shows(epoch))
}

fn ensure(holds: bool, fault: &'static str) -> Result<(), &'static str> {
    holds.then_some(()).ok_or(fault)
}

impl State {
    /// A volume that had these records before it got its code.
    fn old(extents: [Extent; 2]) -> Self {
        let uppers = extents.map(|halves| Upper::new(Version::ZERO, halves));
        State {
            mirror: uppers.map(|upper| Vec::from_iter((upper.halves != [Absent; 2]).then_some(upper))),
            expected: vec![uppers.map(|upper| upper.bytes())],
            ..State::default()
        }
    }

    fn on_base(base_data: ColumnMask) -> Self {
        let mut state = State {
            has_base: true,
            base_data,
            ..State::default()
        };
        state.expected = vec![[0, 1].map(|e| [state.beneath(e); 2])];
        state
    }

    fn beneath(&self, e: usize) -> Half {
        if self.base_data >> e & 1 != 0 { Base } else { Zero }
    }

    fn history(&self) -> History {
        let forks = self.forks.iter().map(|&(start, from)| Fork { start, from });
        History {
            retained: self.snapshots.clone(),
            forks: forks.collect(),
            is_coded: true,
            ..History::default()
        }
    }

    /// Renames ranks and data, so that states which behave alike are equal.
    ///
    /// A stripe on one column never becomes complete. Nobody may read it, and its age against the mirror means nothing.
    fn canonical(mut self) -> Self {
        let ranks = (self.columns.iter().flatten()).fold(0u32, |all, part| all | 1 << part.rank);
        let rank = |old: u8| (ranks & ((2 << old) - 1)).count_ones() as u8;
        let [a, b, c] = self.columns.map(|part| part.map(|part| part.rank));
        let viable = if a == b || a == c { a } else { b.filter(|_| b == c) };
        let expected = self.expected.clone();
        let rename = |(e, halves): (usize, &mut Extent)| {
            for (h, half) in halves.iter_mut().enumerate() {
                if let Data(_) = half {
                    *half =
                        Data((expected.iter()).fold(0, |all, view| all << 1 | u8::from(view[e][h] == *half)));
                }
            }
        };
        for (e, uppers) in self.mirror.iter_mut().enumerate() {
            for upper in uppers {
                upper.rank = viable.filter(|&stripe| stripe <= upper.rank).map_or(0, rank);
                rename((e, &mut upper.halves));
            }
        }
        for part in self.columns.iter_mut().flatten() {
            if Some(part.rank) != viable {
                part.extents = [[Data(0); 2]; 2];
            }
            part.rank = rank(part.rank);
            part.extents.iter_mut().enumerate().for_each(rename);
        }
        for view in &mut self.expected {
            view.iter_mut().enumerate().for_each(rename);
        }
        self
    }

    fn upper(&self, e: usize, epoch: Version) -> Option<Upper> {
        self.mirror[e].iter().copied().find(|upper| upper.epoch == epoch)
    }

    fn write(&mut self, write: Write) {
        match write {
            Write::Put(e, new) => {
                self.write(Write::Remove(e, new.epoch));
                let at = self.mirror[e].partition_point(|upper| upper.epoch > new.epoch);
                self.mirror[e].insert(at, new);
            }
            Write::Remove(e, epoch) => self.mirror[e].retain(|upper| upper.epoch != epoch),
            Write::Column(column, part) => self.columns[column] = part,
        }
    }

    /// What a crash can leave of these writes. The last state has them all.
    fn outcomes(&self, writes: Writes) -> Vec<State> {
        let mut all = vec![self.clone()];
        for list in writes {
            for mut state in all.clone() {
                for &write in &list {
                    state.write(write);
                    all.push(state.clone());
                }
            }
        }
        all
    }

    fn after(&self, act: Act) -> Option<State> {
        let (mut next, head) = (self.clone(), self.snapshots.len());
        match act {
            Act::Fill(halves, content) => {
                let floor = self.history().floor();
                for (e, h) in members(halves).map(|n| (n / 2, n % 2)) {
                    let own = next.mirror[e].first().filter(|upper| upper.epoch >= floor);
                    let mut upper = own.copied().unwrap_or(Upper::new(floor, [Absent; 2]));
                    (upper.rank, upper.halves[h], next.expected[head][e][h]) = (NOW, content, content);
                    next.write(Write::Put(e, upper));
                }
            }
            Act::Snapshot if head < 2 => {
                next.generation += 1;
                next.snapshots.push(Version::new(Generation(next.generation), 1));
                next.expected.push(self.expected[head]);
            }
            Act::Delete(n) if n < head => {
                next.snapshots.remove(n);
                next.expected.remove(n);
            }
            Act::Restore(n) if n < head => {
                next.generation += 1;
                next.forks.push((Generation(next.generation), self.snapshots[n]));
                next.expected[head] = self.expected[n];
            }
            _ => return None,
        }
        Some(next)
    }

    /// The version that these columns name, if `shows` selects their records.
    fn find(&self, columns: ColumnMask, shows: impl Fn(Version) -> bool) -> Option<Version> {
        let part = |column: usize| self.columns[column].filter(|part| shows(part.epoch));
        let newest = members(columns)
            .filter_map(|column| Some(part(column)?.version()))
            .max();
        find(
            SCHEME,
            those(columns, |column| part(column).is_none()),
            newest.unwrap_or_default(),
        )
    }

    /// The stripe of a version, if these columns have enough of it to give the column `target`.
    fn decode(&self, columns: ColumnMask, version: Version, target: usize) -> Option<Part> {
        let have = those(columns, |column| {
            self.columns[column].is_some_and(|part| part.version() == version)
        });
        SCHEME.solve(filled(version), have, target)?;
        self.columns[members(have).next()?]
    }

    /// Only the loss of an extent's own column changes how it is read.
    fn read(&self, view: &Epochs, (e, h): (usize, usize), has_column: bool) -> Option<Half> {
        let knows = |upper: &&Upper| view.shows(upper.epoch) && upper.halves[h] != Absent;
        if let Some(upper) = self.mirror[e].iter().find(knows) {
            return Some(upper.halves[h]);
        }
        let others = SCHEME.mask() & !(1 << e);
        let part = match has_column {
            true => self.columns[e].filter(|part| view.shows(part.epoch)),
            false => match self.find(others, |epoch| view.shows(epoch))? {
                Version::ZERO => None,
                version => Some(self.decode(others, version, e)?),
            },
        };
        Some(part.map_or(self.beneath(e), |part| part.extents[e][h]))
    }

    fn check_reads(&self, views: &[Epochs]) -> Result<(), &'static str> {
        for (view, expected) in views.iter().zip(&self.expected) {
            for (e, h) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
                let is_right = |has_column| self.read(view, (e, h), has_column) == Some(expected[e][h]);
                ensure(is_right(true), "a read is wrong")?;
                ensure(is_right(false), "a read is wrong without its column")?;
            }
        }
        Ok(())
    }

    /// The merges of a sweep, or its removals once there are none.
    fn sweep(&self, views: &[Epochs]) -> Writes {
        let (mut merges, mut removals) = (Vec::new(), Vec::new());
        for (e, uppers) in self.mirror.iter().enumerate() {
            let (mut kept, mut list) = (Vec::<Upper>::new(), Vec::new());
            for older in uppers {
                match kept
                    .iter_mut()
                    .rfind(|newer| are_twins(views, newer.epoch, older.epoch))
                {
                    None if is_shown(views, older.epoch) => {
                        kept.push(*older);
                        continue;
                    }
                    None => {}
                    Some(newer) => {
                        let halves = [0, 1].map(|h| match (newer.halves[h], older.halves[h]) {
                            (Absent, Zero) if older.epoch == Version::ZERO => Absent,
                            (Absent, half) | (half, _) => half,
                        });
                        if halves != newer.halves {
                            *newer = Upper::new(newer.epoch, halves);
                            list.push(Write::Put(e, *newer));
                        }
                    }
                }
                removals.push(vec![Write::Remove(e, older.epoch)]);
            }
            merges.extend((!list.is_empty()).then_some(list));
        }
        if merges.is_empty() { removals } else { merges }
    }

    /// Completes the newest stripe or removes its remains, as `mirror/coding/mend.rs` does.
    fn mend(&self, views: &[Epochs]) -> Writes {
        let version = self.find(SCHEME.mask(), |epoch| is_shown(views, epoch));
        let write = |column| {
            let part = match version? {
                Version::ZERO => None,
                version => Some(self.decode(SCHEME.mask(), version, column)?),
            };
            (part != self.columns[column]).then(|| vec![Write::Column(column, part)])
        };
        members(SCHEME.mask()).filter_map(write).collect()
    }

    fn plans(&self, views: &[Epochs], holes: ColumnMask) -> [Plan; URGES.len()] {
        let part = |column: usize| Some((column, self.columns[column]?.record()));
        let stripe = Stripe {
            scheme: SCHEME,
            parts: &Vec::from_iter(members(SCHEME.mask()).filter_map(part)),
            records: &[0, 1].map(|e| self.mirror[e].iter().map(Upper::record).collect()),
            views,
            has_base: self.has_base,
            holes,
        };
        URGES.map(|urge| stripe.plan(urge))
    }

    fn lift(&self, plan: &Plan, e: usize) -> Option<Vec<Write>> {
        let (Record { epoch, image }, missing) = plan.lifted(e);
        let beneath = match filled(plan.version) >> e & 1 {
            0 => [Zero; 2],
            _ => self.decode(SCHEME.mask(), plan.version, e)?.extents[e],
        };
        // An ordered install makes an empty record first.
        let empty = Upper {
            rank: 0,
            ..Upper::new(epoch, [Absent; 2])
        };
        let old = self.upper(e, epoch).unwrap_or(empty);
        let halves = [0, 1].map(|h| match HALVES[h] {
            blocks if missing & blocks != 0 => beneath[h],
            blocks if image.zero & blocks != 0 => Zero,
            blocks if image.valid & blocks != 0 => old.halves[h],
            _ => Absent,
        });
        Some(vec![Write::Put(e, old), Write::Put(e, Upper::new(epoch, halves))])
    }

    /// The writes of a plan. `None` if it cannot be carried out.
    fn carry_out(&self, plan: &Plan) -> Option<Writes> {
        let twin = |e: usize| self.upper(e, plan.twins[e]?.epoch);
        let sink = |part| Vec::from_iter((0..=PARITY).map(|column| vec![Write::Column(column, part)]));
        let shed = |e: usize| {
            let twin @ Upper { epoch, halves, .. } = twin(e)?;
            let mut list = vec![Write::Put(e, Upper::new(epoch, halves))];
            let hides_nothing = filled(plan.version) >> e & 1 == 0 || halves == [Absent; 2];
            if hides_nothing || self.columns[e]?.extents[e] == twin.bytes() {
                list.extend([
                    Write::Put(e, Upper::new(epoch, [Absent; 2])),
                    Write::Remove(e, epoch),
                ]);
            }
            Some(list)
        };
        match plan.step {
            Step::Stay => Some(Vec::new()),
            Step::Lift(extents) => members(extents).map(|e| self.lift(plan, e)).collect(),
            Step::Shed(extents) => members(extents).map(shed).collect(),
            Step::Sink(0) => Some(sink(None)),
            Step::Sink(0b11) => Some(sink(Some(Part {
                epoch: plan.epoch,
                rank: NOW,
                extents: [twin(0)?.bytes(), twin(1)?.bytes()],
            }))),
            Step::Sink(_) | Step::Mend => None,
        }
    }

    /// Checks a state in which visits with this urge do nothing.
    fn check_rest(&self, views: &[Epochs], urge: Urge) -> Result<(), &'static str> {
        if urge == Urge::Trim {
            let is_trimmed = |uppers: &Vec<Upper>| {
                matches!(
                    uppers[..],
                    [Upper {
                        halves: [Zero, Zero],
                        ..
                    }]
                )
            };
            let is_held = self.base_data != 0 || views.len() > 1;
            return ensure(
                is_held || !self.mirror.iter().all(is_trimmed),
                "a trim frees nothing",
            );
        }
        let stripe = self.columns[PARITY];
        ensure(self.columns == [stripe; 3], "a stripe stays torn")?;
        let Some(stripe) = stripe else {
            let oldest = [0, 1].map(|e| self.mirror[e].last());
            let is_needed = |e: usize, upper: &Upper| match self.beneath(e) {
                Base => upper.halves != [Absent; 2],
                _ => upper.bytes() != [Zero; 2],
            };
            ensure(
                (0..2usize).all(|e| oldest[e].is_none_or(|upper| is_needed(e, upper))),
                "zeros stay that hide nothing",
            )?;
            let can_join = |upper: &Upper| {
                upper.bytes() != [Zero; 2] && !(self.has_base && upper.halves.contains(&Absent))
            };
            let is_pair = |a, b| can_join(a) && can_join(b) && are_twins(views, a.epoch, b.epoch);
            let can_sink = matches!(oldest, [Some(a), Some(b)] if is_pair(a, b));
            return ensure(urge == Urge::Tidy || !can_sink, "cold data stays mirrored");
        };
        ensure(is_shown(views, stripe.epoch), "a stripe stays that no view shows")?;
        let twins =
            (self.mirror.iter().flatten()).filter(|upper| are_twins(views, upper.epoch, stripe.epoch));
        let is_news = |twin: &Upper| {
            (twin.rank == stripe.rank || twin.halves.contains(&Absent)) && twin.halves != [Absent; 2]
        };
        ensure(twins.clone().all(is_news), "a record is left to shed")?;
        let halves = Vec::from_iter(twins.flat_map(|twin| twin.halves).filter(|half| *half != Absent));
        ensure(
            self.base_data != 0 || halves != [Zero; 4],
            "a trimmed stripe stays",
        )?;
        let allowed = match urge {
            Urge::Eager => 0,
            Urge::Cold => 1,
            _ => 4,
        };
        ensure(halves.len() <= allowed, "a stripe is not rewritten")
    }
}

/// How a state was first reached.
#[derive(Clone, Copy, Debug)]
#[expect(dead_code, reason = "the fields are printed")]
enum Cause {
    Start,
    User(Act),
    Sweep,
    Mend,
    Visit(Urge, Step),
    Lifted,
}

#[derive(Default)]
struct Search {
    numbers: HashMap<State, usize>,
    states: Vec<(State, usize, Cause)>,
    /// For each state and urge, the next state if nothing crashes, and whether a plan leads there. `None` at rest.
    next: Vec<[Option<(usize, bool)>; URGES.len()]>,
}

impl Search {
    /// Returns the number of the last state.
    fn add(&mut self, states: impl IntoIterator<Item = State>, from: usize, cause: Cause) -> Option<usize> {
        states.into_iter().fold(None, |_, state| {
            Some(
                *self.numbers.entry(state.canonical()).or_insert_with_key(|state| {
                    self.states.push((state.clone(), from, cause));
                    self.states.len() - 1
                }),
            )
        })
    }

    fn write(&mut self, from: usize, writes: Writes, cause: Cause) -> Option<usize> {
        let outcomes = (!writes.is_empty()).then(|| self.states[from].0.outcomes(writes))?;
        self.add(outcomes.into_iter().skip(1), from, cause)
    }

    /// Checks a state, and adds what the owner can make of it.
    fn expand(&mut self, n: usize) -> Result<(), &'static str> {
        let state = self.states[n].0.clone();
        let history = state.history();
        let views = Vec::from_iter(history.views().map(|view| history.epochs(view)));
        state.check_reads(&views)?;
        self.write(n, state.mend(&views), Cause::Mend);
        let swept = self.write(n, state.sweep(&views), Cause::Sweep);
        self.next.push([swept.map(|next| (next, false)); URGES.len()]);
        if swept.is_some() {
            return Ok(());
        }
        let holes = SCHEME.data_mask() & !state.base_data;
        if state.has_base && holes != 0 {
            // Any owner may take the holes for data.
            for (urge, plan) in URGES.into_iter().zip(state.plans(&views, 0)) {
                let writes = state.carry_out(&plan).ok_or("a plan cannot be carried out")?;
                self.write(n, writes, Cause::Visit(urge, plan.step));
            }
        }
        let plans = state.plans(&views, holes);
        for (u, (urge, plan)) in URGES.into_iter().zip(plans).enumerate() {
            if plan.step == Step::Stay && urge == Urge::Leave {
                let columns = [None; 3];
                self.add(
                    [State {
                        columns,
                        ..state.clone()
                    }],
                    n,
                    Cause::Lifted,
                );
            } else if plan.step == Step::Stay {
                state.check_rest(&views, urge)?;
            } else if u > 0 && plan == plans[u - 1] {
                self.next[n][u] = self.next[n][u - 1];
            } else {
                let writes = state.carry_out(&plan).ok_or("a plan cannot be carried out")?;
                let next = self.write(n, writes, Cause::Visit(urge, plan.step));
                self.next[n][u] = Some((next.unwrap_or(n), true));
            }
        }
        Ok(())
    }

    fn comes_to_rest(&self, n: usize) -> bool {
        (0..URGES.len()).all(|u| {
            let path = std::iter::successors(self.next[n][u], |&(n, _)| self.next[n][u]);
            path.filter(|&(_, is_planned)| is_planned)
                .nth(VISITS_MAX)
                .is_none()
        })
    }

    fn trace(&self, n: usize, fault: &str) -> String {
        let (state, from, cause) = &self.states[n];
        let before = match cause {
            Cause::Start => fault.into(),
            _ => self.trace(*from, fault),
        };
        format!("{before}\n{cause:?}: {state:?}")
    }
}

/// Searches up to `depth` acts, in which the guest fills these sets of halves. Returns the number of states, or the way to a fault.
fn search(starts: Vec<State>, fills: &[u8], depth: usize) -> Result<usize, String> {
    let mut acts = vec![Act::Snapshot];
    acts.extend((0..2).flat_map(|n| [Act::Delete(n), Act::Restore(n)]));
    acts.extend(
        fills
            .iter()
            .flat_map(|&halves| [FRESH, Zero].map(|content| Act::Fill(halves, content))),
    );
    let mut search = Search::default();
    search.add(starts, 0, Cause::Start);
    for left in (0..=depth).rev() {
        let first = search.next.len();
        while let n = search.next.len()
            && n < search.states.len()
        {
            search.expand(n).map_err(|fault| search.trace(n, fault))?;
        }
        for n in first..search.next.len() {
            if !search.comes_to_rest(n) {
                return Err(search.trace(n, "the visits do not end"));
            }
            for &act in acts.iter().filter(|_| left > 0) {
                search.add(search.states[n].0.after(act), n, Cause::User(act));
            }
        }
    }
    Ok(search.states.len())
}

const WHOLE_EXTENTS: &[u8] = &[0b0011, 0b1100, 0b1111];
const ALSO_HALVES: &[u8] = &[0b0001, 0b0010, 0b0100, 0b0011, 0b1100, 0b1111];

fn empty() -> Vec<State> {
    vec![State::old([[Absent; 2]; 2])]
}

fn old() -> Vec<State> {
    let all = [[Absent; 2], [Zero; 2], [FRESH, Absent], [Zero, FRESH], [FRESH; 2]];
    all.iter()
        .flat_map(|&a| all.map(|b| State::old([a, b])))
        .collect()
}

fn holds(starts: Vec<State>, fills: &[u8], depth: usize) {
    let states = search(starts, fills, depth).unwrap_or_else(|trace| panic!("{trace}"));
    assert!(states > 10_000, "only {states} states");
}

#[test]
fn records_of_epoch_zero_are_coded_safely() {
    holds(old(), ALSO_HALVES, 3);
}

#[test]
fn a_new_volume_is_coded_safely() {
    holds(empty(), ALSO_HALVES, 4);
    holds(empty(), WHOLE_EXTENTS, 5);
}

#[test]
fn a_clone_is_coded_safely() {
    holds(vec![State::on_base(0b11)], ALSO_HALVES, 4);
    holds(vec![State::on_base(0b11)], WHOLE_EXTENTS, 5);
}

#[test]
fn a_clone_is_trimmed_safely_where_its_base_has_no_data() {
    holds(vec![State::on_base(0), State::on_base(0b10)], ALSO_HALVES, 4);
}

#[cfg(feature = "planted")]
#[test]
fn the_planted_bugs_are_found() {
    for (bug, fault) in [
        (Bug::SinkWithoutLift, "a read is wrong"),
        (Bug::SinkAcrossViews, "a read is wrong"),
        (Bug::StripeAlwaysEpochZero, "cold data stays mirrored"),
        (Bug::ShedNewerFirst, "zeros stay that hide nothing"),
    ] {
        planted::set(Some(bug));
        let found = search(empty(), ALSO_HALVES, 4);
        assert!(
            found.as_ref().is_err_and(|trace| trace.starts_with(fault)),
            "{bug:?}: {found:?}"
        );
    }
}
