//! The fields for snapshots: their bytes are frozen, and they survive a round trip.

use crate::history::{Epochs, Fork, HEAD};
use crate::replica::Crcs;
use crate::wire::message::*;

const CHUNK: ChunkRef = ChunkRef {
    key: ChunkKey {
        volume: VolumeId(7),
        layer: LayerId(1),
        chunk: 2,
    },
    incarnation: 3,
};
const SPAN: Span = Span {
    chunk: CHUNK,
    extent: 4,
    first: 5,
    count: 1,
};

/// The flags of a request, and its `meta` from `skip` on, without the zeros at the end.
fn encoded(request: Request, skip: usize) -> (u16, Vec<u8>) {
    let header = Header {
        volume: VolumeId(7),
        generation: Generation(1),
        stable: Version::ZERO,
    };
    let mut meta = [0xff; META_MAX];
    let (head, len, _) = encode_request(&header, &request, &mut meta).unwrap();
    assert_eq!(decode_request(&head, &meta[..len], Payload::NONE), Ok(request));
    let end = meta[..len]
        .iter()
        .rposition(|&byte| byte != 0)
        .map_or(0, |last| last + 1);
    (head.flags, meta[skip..end].to_vec())
}

#[test]
fn requests_with_epochs_are_frozen() {
    let (span, chunk, version, epoch, data) = (SPAN, CHUNK, Version(0x99), Version(0x0102), Payload::NONE);
    let write = Request::Write {
        span,
        version,
        epoch,
        crcs: Crcs::default(),
        data,
        crc: Default::default(),
    };
    assert_eq!(encoded(write, 12), (8, vec![2, 1]));
    for (cover, flags) in [
        (Cover::Data, 8),
        (Cover::Base, 9),
        (Cover::Nothing, 10),
        (Cover::Stripe, 11),
    ] {
        assert_eq!(
            encoded(
                Request::Zero {
                    span,
                    version,
                    epoch,
                    cover
                },
                8
            ),
            (flags, vec![2, 1])
        );
    }
    assert_eq!(
        encoded(
            Request::Digest {
                chunk,
                region: 1,
                verify: true,
                epoch: HEAD
            },
            0
        ),
        (9, vec![0xff; 8])
    );
    let image = ExtentImage::default();
    let install = Request::Install {
        chunk,
        extent: 1,
        epoch,
        ordered: true,
        bad: 6,
        image,
        write: 0,
        data,
    };
    assert_eq!(encoded(install, IMAGE), (9, vec![2, 1, 0, 0, 0, 0, 0, 0, 6]));
    let merge = Request::Merge {
        chunk,
        extent: 1,
        epoch,
        older: Version(7),
        image: ExtentImage { crc_u: 5, ..image },
        write: 0,
        data,
    };
    assert_eq!(
        encoded(merge, IMAGE),
        (0, vec![2, 1, 0, 0, 0, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0, 0, 5])
    );
    assert_eq!(encoded(Request::Space, 0), (1, vec![]));
    assert_eq!(encoded(Request::CreateInDoubt(chunk), 0), (1, vec![]));
    let epochs = Epochs::new(
        version,
        [Fork {
            start: Generation(3),
            from: Version(4),
        }],
    )
    .unwrap();
    let gap = vec![0x99, 0, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 4];
    for (view, frozen) in [
        (View::Epoch(epoch), (9, vec![2, 1])),
        (View::Own(epochs), (11, gap.clone())),
        (View::Base(epochs), (13, gap)),
    ] {
        assert_eq!(
            encoded(
                Request::Read {
                    span,
                    raw: true,
                    view,
                    data
                },
                0
            ),
            frozen
        );
    }
}

#[test]
fn answers_with_epochs_are_frozen() {
    let mut meta = Vec::new();
    let read = Reply::Read {
        holes: 32,
        absent: 32,
        bad: 0,
        lost: 0,
        crcs: Crcs::default(),
        crc_u: 0,
        stripe: Default::default(),
    };
    let head = encode_reply(&read, Some(&SPAN), 0, &mut meta).unwrap();
    assert_eq!(
        (head.place[8], decode_reply(&head, &meta, VolumeId(7))),
        (32, Ok(read))
    );
    let mut extents = Box::new([ExtentDigest::default(); EXTENTS_PER_REGION]);
    extents[1].first = 3;
    let others = Others {
        next: Version(1),
        regions: 2,
        flat: 4,
        merge_max: 5,
    };
    let digest = Reply::Digest {
        in_doubt: true,
        given_up: false,
        suspect: false,
        others,
        extents,
    };
    let head = encode_reply(&digest, None, 0, &mut meta).unwrap();
    assert_eq!(
        (head.flags, meta.len(), [0, 8, 18].map(|at| meta[DIGEST + at])),
        (9, DIGEST + 48, [1, 2, 3])
    );
    assert_eq!((head.place[0], head.place[8]), (4, 5));
    assert_eq!(decode_reply(&head, &meta, VolumeId(7)), Ok(digest));
}
