//! The writes in flight, ordered by the first version that each was sent with.
//!
//! All writes below the oldest one have ended, so a flush can make them stable. A resent write gets a new version but
//! keeps its position, because some replica may have only the first version.

use crate::ids::Version;

use super::index::PieceId;
use super::piece::Piece;
use super::slab::Slab;

/// A list through the pieces ([`Piece::older`], [`Piece::newer`]).
#[derive(Debug)]
pub(crate) struct WriteOrder {
    oldest: PieceId,
    newest: PieceId,
}

impl Default for WriteOrder {
    fn default() -> Self {
        WriteOrder {
            oldest: PieceId::NONE,
            newest: PieceId::NONE,
        }
    }
}

impl WriteOrder {
    /// Appends a write that has a version, unless it is already listed.
    #[inline]
    pub(crate) fn add(&mut self, pieces: &mut Slab<PieceId, Piece>, piece_id: PieceId) {
        let piece = &mut pieces[piece_id];
        if piece.since != Version::ZERO {
            return;
        }
        (piece.since, piece.older, piece.newer) = (piece.version, self.newest, PieceId::NONE);
        match self.newest {
            PieceId::NONE => self.oldest = piece_id,
            newest => pieces[newest].newer = piece_id,
        }
        self.newest = piece_id;
    }

    /// Removes a write if it is listed, and clears its version.
    #[inline]
    pub(crate) fn remove(&mut self, pieces: &mut Slab<PieceId, Piece>, piece_id: PieceId) {
        let piece = &mut pieces[piece_id];
        if piece.since == Version::ZERO {
            return;
        }
        (piece.version, piece.since) = (Version::ZERO, Version::ZERO);
        let (older, newer) = (piece.older, piece.newer);
        match older {
            PieceId::NONE => self.oldest = newer,
            older => pieces[older].newer = newer,
        }
        match newer {
            PieceId::NONE => self.newest = older,
            newer => pieces[newer].older = older,
        }
    }

    /// The first version of the oldest write in flight.
    pub(crate) fn oldest(&self, pieces: &Slab<PieceId, Piece>) -> Option<Version> {
        (self.oldest != PieceId::NONE).then(|| pieces[self.oldest].since)
    }
}
