//! Scenes in which a disk is replaced by an older copy that no recorded position gives away. The other replica is there.

use unibody_dataplane::ids::{BLOCK, BLOCKS_PER_EXTENT, CHUNK, EXTENTS_PER_REGION};
use unibody_dataplane::mirror::OpKind;
use unibody_state::{Command, Keep, Purpose, Scheme, SnapshotCommand};

use super::rig::{Rig, uuid};
use super::{DISKS, NAME, Story};
use crate::sim::common::coded;

const REGION: u64 = (EXTENTS_PER_REGION * BLOCKS_PER_EXTENT) as u64;

impl Story {
    /// A volume on the first two disks.
    fn mirrored(seed: u64) -> Self {
        let mut story = Story::new(Rig::new(seed, DISKS, std::env::var_os("UNIBODY_TRACE").is_some()));
        story.rig.commit(Command::CreateVolume {
            name: NAME.into(),
            size: 2 * CHUNK,
            mirror: 2,
            stripe_unit: 1 << 20,
            stripe_width: 1,
            read_only: false,
            instance: 1,
            chunks: vec![vec![uuid(0), uuid(1)]; 2],
        });
        story
    }

    fn write_extent(&mut self, kind: OpKind, first: u64) {
        self.write(kind, first, BLOCKS_PER_EXTENT);
    }

    /// Waits until the first chunk has no dirty mark. The disks learn with the next write that its writes are stable.
    fn let_marks_go(&mut self) {
        self.rig.pass(2_000);
        self.write(OpKind::Write, CHUNK / BLOCK as u64, 1);
        self.rig.pass(10_000);
    }

    /// Reads each block several times, since reads take turns among the replicas.
    fn check_newest(&mut self) {
        for _ in 0..2 {
            for (&block, contents) in &self.views[NAME] {
                assert_eq!(self.rig.request(NAME, OpKind::Read, block, 1), Ok(()));
                let newest = contents[contents.len() - 1].to_le_bytes().repeat(BLOCK / 8);
                let found = self.rig.buffer.bytes(0, 1);
                assert!(
                    found == newest,
                    "block {block} has {:?} of {contents:?}",
                    &found[..8]
                );
            }
            self.rig
                .until("the volume is whole", |rig| rig.state.volumes[NAME].is_full());
        }
    }
}

/// A disk and the node's directory go back together, by more than dirty marks remember. The control state has not changed meanwhile.
///
/// # Panics
/// If the guest reads old data.
pub fn a_disk_goes_back_with_the_directory(seed: u64) {
    let (mut story, disk) = (Story::mirrored(seed), seed as usize % 2);
    (0..3).for_each(|region| story.write_extent(OpKind::Write, region * REGION));
    story.let_marks_go();
    let (image, state) = (story.rig.image(disk), story.rig.state.clone());
    story.write_extent(OpKind::Write, 0);
    story.write_extent(OpKind::Zero { unmap: true }, REGION);
    story.let_marks_go();
    assert!(state == story.rig.state);
    story.rig.restart_with(disk, &image);
    story.check_newest();
}

/// The same, but the first chunk has only been trimmed since, so the older disk has its newest record.
///
/// # Panics
/// If the other disk is taken for the older one.
pub fn a_disk_goes_back_to_before_a_trim(seed: u64) {
    let (mut story, disk) = (Story::mirrored(seed), seed as usize % 2);
    (0..2).for_each(|region| story.write_extent(OpKind::Write, region * REGION));
    story.let_marks_go();
    let image = story.rig.image(disk);
    story.write_extent(OpKind::Zero { unmap: true }, REGION);
    story.let_marks_go();
    story.rig.restart_with(disk, &image);
    story.check_newest();
}

/// A disk goes back to just before a discarded record was removed, and the extent was written again since. The record is from the
/// time of a code, or of a snapshot that was deleted.
///
/// # Panics
/// If the record hides that write.
pub fn a_removed_record_returns(seed: u64, is_coded: bool) {
    let (mut story, disk) = (Story::mirrored(seed), seed as usize % 2);
    story.write_extent(OpKind::Write, REGION);
    if is_coded {
        story
            .rig
            .commit(coded::set(&story.rig.state, NAME, Some(Scheme::TwoOne)));
        story.write(OpKind::Write, 0, 1);
        story.rig.commit(coded::set(&story.rig.state, NAME, None));
    } else {
        let (name, version) = ("s".into(), story.rig.cut(NAME));
        story.commit_cut(
            Purpose::Take {
                name,
                keep: Keep::Forever,
            },
            version,
        );
        story.write(OpKind::Write, 0, 1);
        let (volume, version) = (story.named(), story.snapshots()[0].1);
        story
            .rig
            .commit(Command::Snapshots(SnapshotCommand::Delete { volume, version }));
    }
    story.rig.pass(10_000);
    let records = story.rig.records(disk);
    story.write_extent(OpKind::Zero { unmap: true }, 0);
    story.rig.pass(4_000);
    assert_eq!(story.rig.records(disk), records);
    let image = story.rig.image(disk);
    story.rig.until("the record is removed", |rig| {
        rig.records(0).max(rig.records(1)) < records
    });
    story.write_extent(OpKind::Write, 0);
    story.rig.restart_with(disk, &image);
    story.check_newest();
}
