//! The frames for coded volumes: their bytes are frozen.

use super::*;

/// The kind, the stable version, the place and the body of a frame.
fn fields(head: Head, meta: &[u8]) -> String {
    let mut bytes = [0; HEAD];
    head.encode(&mut Sequence::new(&KEY, true), &mut bytes);
    let hex = |bytes: &[u8]| String::from_iter(bytes.iter().map(|byte| format!("{byte:02x}")));
    [&bytes[4..5], &bytes[24..32], &bytes[44..60], meta]
        .map(hex)
        .join(" ")
        .trim()
        .into()
}

const COLUMN: ChunkRef = ChunkRef {
    key: ChunkKey {
        volume: VOLUME,
        layer: LayerId(0x8000_0402),
        chunk: 5,
    },
    incarnation: 6,
};

#[test]
fn requests_for_coded_volumes_are_frozen() {
    let header = Header {
        volume: VOLUME,
        generation: Generation(1),
        stable: Version(2),
    };
    let (chunk, config) = (COLUMN, 0x0a09_0807);
    let frames = [
        Request::Map(chunk),
        Request::Guard { chunk, config },
        Request::Room,
    ]
    .map(|request| {
        let mut meta = [0xff; META_MAX];
        let (head, len, _) = encode_request(&header, &request, &mut meta).unwrap();
        fields(head, &meta[..len])
    });
    let frozen = [
        "0d 0200000000000000 02040080050000000600000000000000",
        "0e 0200000000000000 0204008005000000060000000708090a",
        "0f 0200000000000000 00000000000000000000000000000000",
    ];
    assert_eq!(frames, frozen);
}

#[test]
fn answers_for_coded_volumes_are_frozen() {
    let span = Span {
        chunk: COLUMN,
        extent: 0,
        first: 0,
        count: 1,
    };
    let replies = [
        Reply::Map {
            records: 1 << 63 | 3,
            in_doubt: 2,
            extents: 0,
        },
        Reply::Room {
            free: 1,
            slots: 2,
            records: [3, 4, 5],
        },
        Reply::Read {
            holes: 0,
            absent: 0,
            bad: 1,
            lost: 0,
            crcs: Crcs::default(),
            crc_u: 0,
            stripe: Version(0x0103),
        },
    ];
    let frames = replies.map(|reply| {
        let mut meta = Vec::new();
        fields(encode_reply(&reply, Some(&span), 0, &mut meta).unwrap(), &meta)
    });
    let frozen = [
        "25 0000000000000000 03000000000000800200000000000000",
        "26 0000000000000000 00000000000000000000000000000000 0100000002000000030000000400000005000000",
        "22 0301000000000000 00000100000000000000000000000001 00000000",
    ];
    assert_eq!(frames, frozen);
}

#[test]
fn each_kind_for_coded_volumes_has_one_length() {
    for kind in [
        Kind::Map,
        Kind::Guard,
        Kind::Room,
        Kind::MapReply,
        Kind::RoomReply,
    ] {
        let lengths = (0..5000).filter(|&body| {
            Head {
                body,
                ..Head::new(kind)
            }
            .layout()
            .is_ok()
        });
        assert!(lengths.eq([20 * u32::from(kind == Kind::RoomReply)]), "{kind:?}");
    }
}

/// Release 0.4 takes the request for one of a map, and ignores the number of records in the answer.
#[test]
fn summaries_are_frozen() {
    let header = Header {
        volume: VOLUME,
        generation: Generation(1),
        stable: Version(2),
    };
    let request = Request::Summary {
        chunk: COLUMN,
        first: 9,
    };
    let (head, ..) = encode_request(&header, &request, &mut [0; META_MAX]).unwrap();
    assert_eq!(
        (head.flags, &*fields(head, &[])),
        (1, "0d 0200000000000000 02040080050000000600000009000000")
    );
    let mut summary = Box::<Summary>::default();
    (summary.end, summary.unsure, summary.hashes[9][0]) = (12, 1 << 10, 7);
    let map = Reply::Map {
        records: 1,
        in_doubt: 0,
        extents: 5,
    };
    let frames = [Reply::Summary(summary), map].map(|reply| {
        let mut meta = Vec::new();
        let head = encode_reply(&reply, None, 0, &mut meta).unwrap();
        (head.flags, fields(head, &meta))
    });
    let frozen = [
        (
            12,
            format!(
                "27 0000000000000000 00020000000000000004000000000000 07{}",
                "00".repeat(31)
            ),
        ),
        (0, "25 0500000000000000 01000000000000000000000000000000".into()),
    ];
    assert_eq!(frames, frozen);
}
