//! What each sector of a volume may contain.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};

use unibody_tests::sim::common::{SECTOR, random::Random};

/// Names the data of one write. Tags ascend, so they also serve as a clock.
pub(super) type Tag = u64;
pub(super) const ZEROS: Tag = 0;

pub(super) fn next_tag() -> Tag {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

/// Makes the data of a write. Each sector has the tag, its address, and noise that depends on both.
pub(super) fn fill(bytes: &mut [u8], mut at: u64, tag: Tag) {
    const PLACES: usize = 65_521;
    static NOISE: LazyLock<Vec<u8>> = LazyLock::new(|| {
        let mut random = Random::new(0);
        (0..PLACES + SECTOR).map(|_| random.draw() as u8).collect()
    });
    let noise = &NOISE[..];
    for sector in bytes.chunks_mut(SECTOR) {
        let from = (tag.wrapping_mul(7919) ^ at) as usize % PLACES;
        sector.copy_from_slice(&noise[from..from + SECTOR]);
        sector[..16].copy_from_slice(&((at as u128) << 64 | tag as u128).to_le_bytes());
        at += SECTOR as u64;
    }
}

/// The write that has made this sector, if any has.
fn tag_of(sector: &[u8], at: u64) -> Option<Tag> {
    let tag = Tag::from_le_bytes(*sector.first_chunk()?);
    let mut right = [0; SECTOR];
    if tag != ZEROS {
        fill(&mut right, at, tag);
    }
    (*sector == right[..]).then_some(tag)
}

/// Neighbouring sectors with the same history.
#[derive(Clone, Debug, Default)]
struct Span {
    may: Vec<Tag>,
    /// The changes since the last write that are in flight, or have failed. With any, a read decides nothing.
    open: u32,
    /// What it may have contained, and until when.
    past: Vec<(Tag, Tag)>,
}

impl Span {
    fn allow(&mut self, tag: Tag) {
        if !self.may.contains(&tag) {
            self.may.push(tag);
        }
    }

    fn decide(&mut self, tag: Tag) {
        let others = self.may.iter().filter(|old| **old != tag);
        self.past.extend(others.map(|old| (*old, next_tag())));
        (self.may, self.open) = (vec![tag], 0);
    }
}

/// Spans by their first byte. The last one has no end.
#[derive(Clone)]
pub(super) struct Model(BTreeMap<u64, Span>);

impl Model {
    pub(super) fn empty() -> Self {
        let mut span = Span::default();
        span.allow(ZEROS);
        Model([(0, span)].into())
    }

    fn spans(&mut self, range: Range<u64>) -> impl Iterator<Item = (&u64, &mut Span)> {
        for at in [range.start, range.end] {
            let span = self.0.range(..=at).next_back().unwrap().1.clone();
            self.0.insert(at, span);
        }
        self.0.range_mut(range)
    }

    /// A change is submitted. Unless it succeeds, it may or may not take effect.
    pub(super) fn begin(&mut self, range: Range<u64>, tag: Tag) {
        for (_, span) in self.spans(range) {
            span.allow(tag);
            span.open += 1;
        }
    }

    pub(super) fn written(&mut self, range: Range<u64>, tag: Tag) {
        self.spans(range).for_each(|(_, span)| span.decide(tag));
    }

    /// A discard is a hint. The next read decides what it has done.
    pub(super) fn discarded(&mut self, range: Range<u64>) {
        self.spans(range).for_each(|(_, span)| span.open -= 1);
    }

    /// Judges what was read. Where several contents were possible, later reads must find the same one.
    pub(super) fn read(&mut self, mut at: u64, bytes: &[u8]) -> Result<(), String> {
        let mut found: Vec<(Range<u64>, Tag)> = Vec::new();
        for sector in bytes.chunks(SECTOR) {
            let Some(tag) = tag_of(sector, at) else {
                return Err(format!(
                    "byte {at} has what nobody wrote there: {:02x?}",
                    &sector[..24]
                ));
            };
            let end = at + SECTOR as u64;
            match found.last_mut() {
                Some((range, last)) if *last == tag => range.end = end,
                _ => found.push((at..end, tag)),
            }
            at = end;
        }
        for (range, tag) in found {
            for (at, span) in self.spans(range.clone()) {
                if !span.may.contains(&tag) {
                    return Err(format!(
                        "{range:?} has write {tag} (0 is zeros), but byte {at} is {span:?}"
                    ));
                }
                if span.open == 0 && span.may.len() > 1 {
                    span.decide(tag);
                }
            }
        }
        Ok(())
    }

    /// The write that a sector has, just after that has succeeded.
    pub(super) fn only(&self, at: u64) -> Tag {
        self.0.range(..=at).next_back().unwrap().1.may[0]
    }

    /// The model of a copy in which each sector is of some moment since `time`.
    pub(super) fn since(&self, time: Tag) -> Self {
        let mut copy = self.clone();
        for span in copy.0.values_mut() {
            let past = std::mem::take(&mut span.past).into_iter();
            past.filter(|(_, until)| *until > time)
                .for_each(|(tag, _)| span.allow(tag));
        }
        copy
    }

    /// Also allows what `other` allows.
    pub(super) fn or(&mut self, other: &Model) {
        for ((start, theirs), end) in other.0.iter().zip(other.0.keys().skip(1).chain([&u64::MAX])) {
            for (_, span) in self.spans(*start..*end) {
                theirs.may.iter().for_each(|tag| span.allow(*tag));
                span.open += theirs.open;
            }
        }
    }
}

#[test]
fn old_misplaced_and_changed_bytes_are_found() {
    let data = |at, tag| {
        let mut bytes = [0; 1024];
        fill(&mut bytes, at, tag);
        bytes
    };
    let (mut model, old, new) = (Model::empty(), next_tag(), next_tag());
    model.written(0..2048, old);
    model.begin(0..1024, new);
    model.read(0, &data(0, new)).unwrap();
    model.read(0, &data(0, old)).unwrap();
    let before = next_tag();
    model.written(0..1024, new);
    let mut changed = data(0, new);
    changed[1023] ^= 1;
    for wrong in [data(0, old), data(512, new), [0; 1024], changed] {
        model.read(0, &wrong).unwrap_err();
    }
    model.since(before).read(0, &data(0, old)).unwrap();
    model.since(before).read(0, &[0; 1024]).unwrap_err();
    model.begin(0..1024, ZEROS);
    model.discarded(0..1024);
    model.read(0, &[0; 1024]).unwrap();
    model.read(0, &data(0, new)).unwrap_err();
}
