//! The blocks of a virtual disk. Parts that were never written take no memory, so a disk can have terabytes.

use std::ops::{Index, IndexMut, Range};
use std::rc::Rc;

use unibody_dataplane::ids::BLOCK;

/// The content of a block. `None` reads as zeros.
pub(crate) type Content = Option<Rc<[u8; BLOCK]>>;

/// Number of blocks for which memory is allocated together.
const GROUP: usize = 4096;

/// An array of blocks.
#[derive(Clone, Debug)]
pub(crate) struct Blocks {
    /// A group is empty until one of its blocks is changed.
    groups: Vec<Vec<Content>>,
    len: usize,
}

impl Blocks {
    pub(crate) fn new(len: usize) -> Self {
        Blocks {
            groups: vec![Vec::new(); len.div_ceil(GROUP)],
            len,
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn get(&self, block: usize) -> Option<&Content> {
        (block < self.len).then(|| self.groups[block / GROUP].get(block % GROUP).unwrap_or(&None))
    }

    pub(crate) fn get_mut(&mut self, block: usize) -> Option<&mut Content> {
        (block < self.len).then(|| {
            let group = &mut self.groups[block / GROUP];
            group.resize(GROUP, None);
            &mut group[block % GROUP]
        })
    }

    /// Whether all of these blocks read as zeros.
    pub(crate) fn are_zero(&self, mut blocks: Range<usize>) -> bool {
        let groups = &self.groups[blocks.start / GROUP..blocks.end.div_ceil(GROUP)];
        groups.iter().all(Vec::is_empty) || blocks.all(|block| self[block].is_none())
    }

    /// The numbers of the blocks that are not zero, in order.
    pub(crate) fn used(&self) -> impl Iterator<Item = u64> {
        let groups = self.groups.iter().zip((0..).step_by(GROUP));
        let blocks = groups.flat_map(|(group, first)| group.iter().zip(first..));
        blocks.filter_map(|(content, number)| content.is_some().then_some(number))
    }
}

impl Index<usize> for Blocks {
    type Output = Content;

    fn index(&self, block: usize) -> &Content {
        self.get(block).expect("the block should be on the disk")
    }
}

impl IndexMut<usize> for Blocks {
    fn index_mut(&mut self, block: usize) -> &mut Content {
        self.get_mut(block).expect("the block should be on the disk")
    }
}
