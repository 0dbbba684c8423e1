//! What both simulators do for coded volumes: the parameters, the operator, and the checks of the stripes at rest.

use std::collections::BTreeSet;

use unibody_dataplane::code::{Scheme, is_column};
use unibody_dataplane::config::VolumeConfig;
use unibody_dataplane::history::HEAD;
use unibody_dataplane::ids::{ChunkKey, DiskUuid, EXTENT, Version, VolumeId};
use unibody_dataplane::mirror::{CodingStatus, Mirror};
use unibody_dataplane::replica::{ChunkRef, Reply, Request, Span, View};
use unibody_dataplane::store::Store;
use unibody_state::{Command, Disk, Layout, LayoutCommand, Named, ReplicaState, State, Volume};

use super::SECTOR;
use super::buffer::Buffer;
use super::profile::Profile;
use super::random::Random;
use super::run::Checked;
use super::trace::brief;

/// What [`check_stripes`] says of an extent that should have been shed.
pub(crate) const LEFT: &str = "is left in the mirror";

/// The profile with a code. Regions go cold between the guest's writes, so that stripes are made and rewritten all the time.
pub(crate) fn profile(profile: Profile) -> (Profile, Scheme) {
    let mut random = Random::new(profile.seed ^ 0x636f_6465_6421_2121);
    let scheme = random.pick(&[Scheme::TwoOne, Scheme::TwoOne, Scheme::FourOne, Scheme::FourTwo]);
    let coded = Profile {
        code: Some(scheme),
        recode: random.pick(&[0, 0, 1_500, 5_000]),
        cold_ms: random.pick(&[1, 1, 150]),
        mirror: scheme.copies(),
        spread: profile.spread.max(6),
        content: profile.content.with_snapshots(),
        // A stripe takes about 24 versions.
        versions: profile.versions * 8,
        ..profile
    };
    if profile.older == 0 || (profile.seed / 64).is_multiple_of(2) {
        return (coded, scheme);
    }
    // An image passes only if it was made since the last opening, so disks return more often than the process.
    let older = Profile {
        compare_ms: SLOW_COMPARE_MS,
        scrub_ms: 0,
        kill: profile.kill * 4,
        power: profile.power * 4,
        restart: profile.restart * 8,
        disk_loss: 500,
        spread: 6,
        absent: 6,
        ..coded
    };
    (older, scheme)
}

/// Where disks go back in time, the routine comparisons take so long. Guests then read the rows first.
pub(crate) const SLOW_COMPARE_MS: u64 = 60_000;

/// Whether only the columns on a disk count, because all its replicas are stale.
pub(crate) fn has_only_columns(state: &State, disk: Disk) -> bool {
    let mut slots = state
        .volumes
        .values()
        .flat_map(|volume| volume.chunks.iter().flatten());
    slots.all(|slot| slot.disk != disk || slot.state == ReplicaState::Stale)
}

/// The command that gives a volume a code, or none.
pub(crate) fn set(state: &State, name: &str, code: Option<Scheme>) -> Command {
    let volume = Named {
        name: name.into(),
        id: state.volumes[name].id,
    };
    Command::Layout(LayoutCommand::Set {
        volume,
        layout: Layout {
            code,
            ..Layout::default()
        },
    })
}

/// The code of a new volume. Where the operator changes codes, it may begin with mirrors.
pub(crate) fn first(profile: &Profile, random: &mut Random) -> Option<Scheme> {
    profile.code.filter(|_| profile.recode == 0 || random.one_in(2))
}

/// What the operator changes a code to.
pub(crate) fn next(profile: &Profile, random: &mut Random) -> Option<Scheme> {
    random.pick(&[None, profile.code, profile.code, Some(Scheme::TwoOne)])
}

/// Whether all groups of a volume have its scheme, and all their columns whole on disks that stay.
pub(crate) fn is_settled(state: &State, volume: &Volume) -> bool {
    let is_right = |chunk| {
        let group = volume.columns.group(chunk);
        group.map(|group| group.scheme) == volume.layout.code
            && group.is_none_or(|group| volume.columns.is_settled(group))
    };
    !volume.is_coded
        || (0..volume.chunks.len() as u32).all(is_right)
            && volume
                .columns
                .all_locations()
                .all(|(home, _)| !state.leaves(home.disk))
}

/// The columns of a volume on a disk that the control state does not know. An older copy of a disk brings some back.
pub(crate) fn orphans(
    state: &State,
    volume: VolumeId,
    disk: DiskUuid,
    store: Option<&Store>,
) -> Vec<ChunkRef> {
    let all = store
        .into_iter()
        .flat_map(Store::replicas)
        .map(|(chunk, _)| chunk);
    let columns = all.filter(|chunk| chunk.key.volume == volume && is_column(chunk.key.layer));
    state
        .orphans(disk, columns.collect())
        .into_values()
        .flatten()
        .collect()
}

/// Whether an owner has no visit to make.
pub(crate) fn is_at_rest(mirror: &Mirror) -> bool {
    let coding = mirror.status().coding;
    !mirror.config().history.is_coded
        || coding.is_surveyed && coding.regions_waiting == 0 && mirror.are_columns_compared()
}

/// The counters of an owner, for the statistics.
pub(crate) fn counters(status: &CodingStatus) -> impl Iterator<Item = (&'static str, u64)> + use<> {
    let all = [
        ("stripes written", status.stripes_written),
        ("extents shed", status.extents_shed),
        ("extents lifted", status.extents_lifted),
        ("blocks decoded", status.blocks_decoded),
        ("stripes undecodable", status.stripes_undecodable),
    ];
    all.into_iter().filter(|(_, count)| *count > 0)
}

/// The disk and the place of an extent in its column, if that is whole.
pub(crate) fn beneath(config: &VolumeConfig, chunk: u32, extent: u16) -> Option<Option<(DiskUuid, Span)>> {
    let columns = &config.code.columns;
    let group = columns.group(chunk).filter(|&group| !columns.is_new(group))?;
    let (column, extent) = group.scheme.locate(chunk, extent);
    Some(in_column(config, group.first + column as u32, extent))
}

fn in_column(config: &VolumeConfig, column: u32, extent: u16) -> Option<(DiskUuid, Span)> {
    let home = config.code.columns.whole(column)?;
    Some((
        home.disk,
        Span {
            chunk: home.chunk_ref(config.id, column),
            extent,
            first: 0,
            count: 16,
        },
    ))
}

/// Checks the stripes beneath these sectors: each is complete, and encodes to its parity by a multiplication of the test's own.
/// Without snapshots, no two extents with data are left that could have made a stripe, and no stripe is left with all its mirrors.
pub(crate) fn check_stripes(
    config: &VolumeConfig,
    sectors: &[u64],
    mut ask: impl FnMut(DiskUuid, Request) -> Result<Reply, String>,
) -> Checked {
    let Some(scheme) = config.code.scheme else {
        return Ok(());
    };
    let k = scheme.data() as u16;
    let places = sectors
        .iter()
        .map(|sector| config.geometry.locate(sector * SECTOR as u64));
    let stripes: BTreeSet<_> = places
        .map(|(chunk, at)| (chunk, (at / EXTENT as u64) as u16 / k * k))
        .collect();
    let mut read = |(disk, span): (DiskUuid, Span), view| {
        // A disk that does not answer may still write to it.
        let memory = std::mem::ManuallyDrop::new(Buffer::new(16));
        match ask(
            disk,
            Request::Read {
                span,
                raw: false,
                view,
                data: memory.payload(),
            },
        )? {
            Reply::Read {
                bad: 0,
                holes,
                absent,
                stripe,
                ..
            } => Ok((std::mem::ManuallyDrop::into_inner(memory), holes, absent, stripe)),
            other => Err(format!("{span:?} reads as {}", brief(&other))),
        }
    };
    for (chunk, first) in stripes {
        let (mut versions, mut sums) = (Vec::new(), [vec![0u8; EXTENT], vec![0; EXTENT]]);
        let (group, (_, extent)) = (scheme.group(chunk), scheme.locate(chunk, first));
        for n in (0..scheme.data()).rev().chain(scheme.data()..scheme.width()) {
            let place = in_column(config, group.first + n, extent).ok_or("a column is missing")?;
            let (memory, .., version) = read(
                place,
                View::Own(unibody_dataplane::history::History::default().epochs(HEAD)),
            )?;
            let ([p, q], bytes) = (&mut sums, memory.bytes(0, 16));
            match n.checked_sub(scheme.data()) {
                Some(parity) if [&*p, &*q][parity as usize] != bytes => {
                    return Err(format!(
                        "parity {parity} of chunk {chunk} extent {first} is wrong"
                    ));
                }
                Some(_) => {}
                None => (p.iter_mut().zip(q).zip(bytes))
                    .for_each(|((p, q), byte)| (*p, *q) = (*p ^ byte, *q << 1 ^ ((*q >> 7) * 0x1d) ^ byte)),
            }
            versions.push((n, version));
        }
        let (_, version) = versions[versions.len() - 1];
        let expected = |n: u32| {
            if n >= scheme.data() || version.0 >> n & 1 != 0 {
                version
            } else {
                Version::ZERO
            }
        };
        if versions.iter().any(|&(n, there)| there != expected(n)) {
            return Err(format!(
                "the stripe of chunk {chunk} extent {first} is torn: {versions:x?}"
            ));
        }
        if config.history.latest == Version::ZERO && !config.history.has_base {
            let slot = config.chunks[chunk as usize][0];
            let replica = ChunkRef {
                key: ChunkKey {
                    volume: config.id,
                    layer: config.head,
                    chunk,
                },
                incarnation: slot.incarnation,
            };
            let (mut with_data, mut hidden) = (0, 0);
            for n in 0..k {
                let span = Span {
                    chunk: replica,
                    extent: first + n,
                    first: 0,
                    count: 16,
                };
                let (_, holes, absent, _) = read((slot.disk, span), View::Own(config.history.epochs(HEAD)))?;
                (with_data, hidden) = (
                    with_data + u32::from(holes != !0),
                    hidden | u64::from(absent == 0) << n,
                );
            }
            if version.0 & 15 & !hidden == 0 && (with_data > 1 || version != Version::ZERO) {
                return Err(format!("chunk {chunk} extent {first} {LEFT}, above {version:x?}"));
            }
        }
    }
    Ok(())
}
