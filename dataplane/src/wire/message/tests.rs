//! Round trips of all messages, rejection of invalid ones, and golden tests of the encoding.

mod coded;
mod epochs;

use proptest::prelude::*;

use super::super::frame::{HEAD, Layout, Sequence};
use super::super::handshake::SessionKey;
use super::*;
use crate::ids::EXTENT;
use crate::replica::Crcs;
use crate::store::layout::{SLOTS_MAX, chunk_capacity};

const KEY: SessionKey = SessionKey([3; 32]);
const VOLUME: VolumeId = VolumeId(7);

fn chunk() -> impl Strategy<Value = ChunkRef> {
    (any::<u32>(), any::<u32>(), any::<u32>()).prop_map(|(layer, chunk, incarnation)| ChunkRef {
        key: ChunkKey {
            volume: VOLUME,
            layer: LayerId(layer),
            chunk,
        },
        incarnation,
    })
}

fn span() -> impl Strategy<Value = Span> {
    (chunk(), 0u16..1024, 0u8..16, 1u8..=16).prop_map(|(chunk, extent, first, count)| Span {
        chunk,
        extent,
        first,
        count: count.min(16 - first),
    })
}

fn crcs_of(span: Span, seed: u32) -> Crcs {
    let mut crcs = Crcs::default();
    for b in span.first..span.first + span.count {
        crcs[usize::from(b)] = seed.wrapping_mul(u32::from(b) + 1);
    }
    crcs
}

fn image() -> impl Strategy<Value = ExtentImage> {
    (any::<u64>(), any::<[u16; 4]>(), any::<Crcs>()).prop_map(|(version, masks, crcs)| ExtentImage {
        version: Version(version),
        valid: masks[0],
        zero: masks[1],
        lost: masks[2],
        crcs,
        crc_u: masks[3] * (masks[3] & 1),
    })
}

fn request() -> impl Strategy<Value = Request> {
    let data = Payload::NONE;
    prop_oneof![
        Just(Request::Seal),
        Just(Request::Flush),
        Just(Request::Confirm),
        Just(Request::Room),
        Just(Request::Stamp),
        (chunk(), prop::option::of(0..64u8)).prop_map(
            |(chunk, first)| first.map_or(Request::Map(chunk), |first| Request::Summary { chunk, first })
        ),
        (chunk(), any::<u32>()).prop_map(|(chunk, config)| Request::Guard { chunk, config }),
        chunk().prop_map(Request::CreateChunk),
        chunk().prop_map(Request::DropChunk),
        (span(), any::<u64>(), any::<u32>()).prop_map(move |(span, version, seed)| Request::Write {
            span,
            version: Version(version),
            crcs: crcs_of(span, seed),
            data,
            epoch: Default::default(),
            crc: Crc::at(seed as u16, 0)
        }),
        (span(), any::<u64>()).prop_map(|(span, version)| Request::Zero {
            span,
            version: Version(version),
            cover: crate::replica::Cover::Data,
            epoch: Default::default(),
        }),
        (span(), any::<bool>()).prop_map(move |(span, raw)| Request::Read {
            span,
            raw,
            data,
            view: crate::replica::View::All,
        }),
        (chunk(), 0u8..64, any::<bool>()).prop_map(|(chunk, region, verify)| Request::Digest {
            chunk,
            region,
            verify,
            epoch: Default::default(),
        }),
        (chunk(), 0u16..1024, image(), any::<u16>()).prop_map(move |(chunk, extent, image, write)| {
            Request::Install {
                chunk,
                extent,
                image,
                write,
                data,
                bad: 0,
                epoch: Default::default(),
                ordered: false,
            }
        }),
        (chunk(), 0u8..64).prop_map(|(chunk, region)| Request::Settle { chunk, region }),
        (chunk(), 0u8..64, any::<bool>()).prop_map(|(chunk, region, undo)| Request::GiveUp {
            chunk,
            region,
            undo
        }),
    ]
}

fn reply() -> impl Strategy<Value = (Reply, Span, BlockMask)> {
    let status = prop_oneof![
        Just(Status::StaleGeneration),
        Just(Status::NoChunk),
        Just(Status::NoSpace),
        Just(Status::DiskFailed),
        Just(Status::Invalid)
    ];
    let digest =
        (image(), any::<u16>(), any::<Crcs>(), any::<u16>()).prop_map(|(image, bad, found, unreadable)| {
            ExtentDigest {
                image,
                bad,
                found,
                unreadable,
                first: 0,
            }
        });
    let held = (chunk(), any::<u64>(), any::<bool>()).prop_map(|(chunk, doubtful, suspect)| Held {
        chunk,
        doubtful,
        suspect,
    });
    let plain = prop_oneof![
        Just(Reply::Done),
        Just(Reply::Durable),
        any::<(u64, u64, u32)>().prop_map(|(records, in_doubt, extents)| Reply::Map {
            records,
            in_doubt,
            extents
        }),
        (0..=64u8, any::<(u64, u64, [u8; 32])>()).prop_map(|(end, (unsure, present, hash))| {
            let hashes = std::array::from_fn(|n| {
                hash.map(|byte| byte.wrapping_add(n as u8) * (present >> n & 1) as u8)
            });
            Reply::Summary(Box::new(Summary { end, unsure, hashes }))
        }),
        any::<[u32; 5]>().prop_map(|[free, slots, records @ ..]| Reply::Room { free, slots, records }),
        status.prop_map(Reply::Refused),
        (any::<[bool; 3]>(), prop::collection::vec(digest, 16)).prop_map(
            |([in_doubt, given_up, suspect], extents)| Reply::Digest {
                in_doubt,
                given_up,
                suspect,
                extents: Box::new(extents.try_into().unwrap()),
                others: Default::default(),
            }
        ),
        (any::<[u128; 3]>(), prop::collection::vec(held, 0..20)).prop_map(|(ids, chunks)| Reply::Sealed(
            Box::new(Sealed {
                disk: DiskUuid(ids[0]),
                boot: BootId(ids[1]),
                power: PowerId(ids[2]),
                stable: Version(ids[2] as u64),
                ages: Vec::new(),
                chunks,
            })
        )),
    ];
    let read = (span(), any::<[u16; 4]>(), any::<u32>()).prop_map(|(span, masks, seed)| {
        let asked = span.mask();
        let holes = asked & masks[0];
        let bad = asked & !holes & masks[1];
        let present = asked & !holes & (!bad | masks[3]);
        let reply = Reply::Read {
            holes,
            bad,
            lost: bad & masks[2],
            crcs: crcs_of(span, seed),
            absent: 0,
            crc_u: asked & seed as u16,
            stripe: Version(u64::from(seed).pow(2)),
        };
        (reply, span, present >> span.first)
    });
    prop_oneof![(plain, span()).prop_map(|(reply, span)| (reply, span, 0)), read]
}

proptest! {
    #[test]
    fn requests_round_trip(
        request in request(), generation in 0..1u32 << 24, stable in any::<u64>(), tag in any::<u32>(),
        disk in any::<u16>(), turn in any::<u32>(), earlier in 0u32..3,
    ) {
        let header = Header { volume: VOLUME, generation: Generation(generation), stable: Version(stable) };
        let mut meta = [0xee; META_MAX];
        let (mut head, len, data) = encode_request(&header, &request, &mut meta).unwrap();
        (head.tag, head.disk, head.turn) = (tag, disk, turn);
        let key = SessionKey(std::array::from_fn(|n| n as u8));
        let (mut ours, mut theirs) = (Sequence::new(&key, true), Sequence::new(&key, true));
        for _ in 0..earlier {
            ours.seal(&mut [0; HEAD]);
            theirs.seal(&mut [0; HEAD]);
        }
        let mut bytes = [0; HEAD];
        head.encode(&mut ours, &mut bytes);
        let got = Head::decode(&mut theirs, &bytes).unwrap();
        prop_assert_eq!(got, head);
        prop_assert_eq!(got.header(), header);
        let layout = got.layout().unwrap();
        prop_assert_eq!(layout, Layout { meta: len, data: data.1 });
        prop_assert_eq!(decode_request(&got, &meta[..len], Payload::NONE), Ok(request));
        // A repeated frame, or one from the other direction or another connection, is refused.
        prop_assert_eq!(Head::decode(&mut theirs, &bytes), Err(FrameError::Check));
        for mut other in [Sequence::new(&key, false), Sequence::new(&KEY, true)] {
            for _ in 0..earlier {
                other.seal(&mut [0; HEAD]);
            }
            prop_assert_eq!(Head::decode(&mut other, &bytes), Err(FrameError::Check));
        }
    }

    #[test]
    fn replies_round_trip((reply, span, present) in reply()) {
        let mut meta = Vec::new();
        let head = encode_reply(&reply, Some(&span), present, &mut meta).unwrap();
        let mut bytes = [0; HEAD];
        head.encode(&mut Sequence::new(&KEY, false), &mut bytes);
        let got = Head::decode(&mut Sequence::new(&KEY, false), &bytes).unwrap();
        let layout = got.layout().unwrap();
        prop_assert_eq!(layout, Layout { meta: meta.len(), data: present });
        prop_assert_eq!(decode_reply(&got, &meta, VOLUME), Ok(reply));
    }

    /// Changing any single byte of the header or `meta` makes decoding fail.
    #[test]
    fn corrupted_frames_are_refused(request in request(), at in any::<prop::sample::Index>(), flip in 1u8..) {
        let header = Header { volume: VOLUME, generation: Generation(1), stable: Version(2) };
        let mut meta = [0; META_MAX];
        let (head, len, _) = encode_request(&header, &request, &mut meta).unwrap();
        let mut bytes = [0; HEAD];
        head.encode(&mut Sequence::new(&KEY, true), &mut bytes);
        let at = at.index(HEAD + len);
        if at < HEAD { bytes[at] ^= flip } else { meta[at - HEAD] ^= flip }
        let got = Head::decode(&mut Sequence::new(&KEY, true), &bytes);
        prop_assert!(got.and_then(|got| decode_request(&got, &meta[..len], Payload::NONE)).is_err());
    }

    #[test]
    fn arbitrary_bytes_are_refused_or_round_trip(mut bytes in prop::collection::vec(any::<u8>(), 64..700), kind in 0usize..25, body in prop_oneof![Just(0), Just(20), 0u32..400]) {
        const KINDS: [u8; 25] = [1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 32, 33, 34, 35, 36, 37, 38, 64, 65, 66];
        bytes[4] = KINDS[kind];
        bytes[8..12].copy_from_slice(&body.to_le_bytes());
        super::super::fuzz::wire_frame(&bytes);
    }
}

#[test]
fn lengths_are_validated_from_the_header_alone() {
    let with = |kind: Kind, body: u32, place: [u8; 2]| {
        let mut head = Head::new(kind);
        head.body = body;
        head.place[14..].copy_from_slice(&place);
        head.layout()
    };
    assert!(with(Kind::Write, 8 + 4 + 4096, [0, 1]).is_ok());
    assert_eq!(with(Kind::Write, 8 + 4 + 8192, [0, 1]), Err(FrameError::Length));
    assert_eq!(with(Kind::Write, u32::MAX, [0, 16]), Err(FrameError::Length));
    assert_eq!(
        with(Kind::Write, 8 + 68 + 17 * 4096, [0, 17]),
        Err(FrameError::Value)
    );
    assert_eq!(with(Kind::Write, 8 + 4 + 4096, [16, 1]), Err(FrameError::Value));
    assert_eq!(with(Kind::Write, 8, [0, 0]), Err(FrameError::Value));
    assert_eq!(with(Kind::Flush, 1, [0, 0]), Err(FrameError::Length));
    let sealed = |chunks: usize| with(Kind::Sealed, (SEALED_HEAD + chunks * SEALED_CHUNK) as u32, [0, 0]);
    assert!(sealed(SEALED_MAX).is_ok());
    let largest = chunk_capacity(SLOTS_MAX * EXTENT as u64);
    assert!(
        sealed(largest as usize).is_ok(),
        "a seal reply should fit all replicas of the largest disk"
    );
    assert_eq!(sealed(SEALED_MAX + 1), Err(FrameError::Length));
    assert_eq!(with(Kind::Sealed, 57, [0, 0]), Err(FrameError::Length));
    assert_eq!(with(Kind::Sealed, 3, [0, 0]), Err(FrameError::Length));
}

#[test]
fn invalid_requests_are_not_encoded() {
    let header = Header {
        volume: VOLUME,
        generation: Generation(1),
        stable: Version::ZERO,
    };
    let chunk = ChunkRef {
        key: ChunkKey {
            volume: VolumeId(8),
            layer: LayerId(0),
            chunk: 0,
        },
        incarnation: 0,
    };
    let mut meta = [0; META_MAX];
    assert!(encode_request(&header, &Request::CreateChunk(chunk), &mut meta).is_none());
    let span = Span {
        chunk: ChunkRef {
            key: ChunkKey {
                volume: VOLUME,
                ..chunk.key
            },
            ..chunk
        },
        extent: 0,
        first: 9,
        count: 8,
    };
    let zero = Request::Zero {
        span,
        version: Version(1),
        cover: crate::replica::Cover::Data,
        epoch: Default::default(),
    };
    assert!(encode_request(&header, &zero, &mut meta).is_none());
}

#[test]
#[expect(clippy::too_many_lines, reason = "one table of frames and their bytes")]
fn frames_match_the_golden_bytes() {
    let chunk = ChunkRef {
        key: ChunkKey {
            volume: VOLUME,
            layer: LayerId(0x0102_0304),
            chunk: 0x0506_0708,
        },
        incarnation: 0x090a_0b0c,
    };
    let span = Span {
        chunk,
        extent: 0x0203,
        first: 4,
        count: 2,
    };
    let image = ExtentImage {
        version: Version(0x1122_3344_5566_7788),
        valid: 0x00f0,
        zero: 0x0f00,
        lost: 0xf000,
        crcs: crcs_of(span, 99),
        crc_u: 0,
    };
    let header = Header {
        volume: VOLUME,
        generation: Generation(0x000a_0b0c),
        stable: Version(0x0d0e_0f10_1112_1314),
    };
    let data = Payload::NONE;
    let requests = [
        Request::Seal,
        Request::CreateChunk(chunk),
        Request::DropChunk(chunk),
        Request::Write {
            span,
            version: Version(5),
            crcs: crcs_of(span, 77),
            data,
            epoch: Default::default(),
            crc: Default::default(),
        },
        Request::Zero {
            span,
            version: Version(6),
            cover: crate::replica::Cover::Data,
            epoch: Default::default(),
        },
        Request::Read {
            span,
            raw: true,
            data,
            view: crate::replica::View::All,
        },
        Request::Flush,
        Request::Digest {
            chunk,
            region: 63,
            verify: true,
            epoch: Default::default(),
        },
        Request::Install {
            chunk,
            extent: 9,
            image,
            write: 0x0030,
            data,
            bad: 0,
            epoch: Default::default(),
            ordered: false,
        },
        Request::Settle { chunk, region: 1 },
        Request::Confirm,
    ];
    let digest = ExtentDigest {
        image,
        bad: 3,
        found: crcs_of(span, 55),
        unreadable: 1,
        first: 0,
    };
    let replies = [
        (Reply::Done, 0),
        (
            Reply::Sealed(Box::new(Sealed {
                disk: DiskUuid(1),
                boot: BootId(2),
                power: PowerId(3),
                stable: Version::ZERO,
                ages: Vec::new(),
                chunks: vec![Held {
                    chunk,
                    doubtful: 0x8000_0000_0000_0001,
                    suspect: true,
                }],
            })),
            0,
        ),
        (
            Reply::Read {
                holes: 0x20,
                bad: 0,
                lost: 0,
                crcs: crcs_of(span, 33),
                absent: 0,
                crc_u: 0,
                stripe: Default::default(),
            },
            1,
        ),
        (
            Reply::Digest {
                given_up: true,
                in_doubt: true,
                suspect: true,
                extents: Box::new([digest; EXTENTS_PER_REGION]),
                others: Default::default(),
            },
            0,
        ),
        (Reply::Refused(Status::NoSpace), 0),
    ];
    let mut sequence = Sequence::new(&KEY, true);
    let mut all = blake3::Hasher::new();
    let mut bytes = [0; HEAD];
    for request in requests {
        let mut meta = [0; META_MAX];
        let (mut head, len, _) = encode_request(&header, &request, &mut meta).unwrap();
        (head.tag, head.disk, head.turn) = (0x2122_2324, 0x2526, 0x2728_292a);
        head.encode(&mut sequence, &mut bytes);
        all.update(&bytes);
        all.update(&meta[..len]);
    }
    for (reply, present) in replies {
        let mut meta = Vec::new();
        let mut head = encode_reply(&reply, Some(&span), present, &mut meta).unwrap();
        (head.tag, head.credits) = (0x2122_2324, 0x3132);
        head.encode(&mut sequence, &mut bytes);
        all.update(&bytes);
        all.update(&meta);
    }
    let notice = Notice {
        disk: 2,
        turn: 3,
        up: true,
        uuid: DiskUuid(4),
        boot: BootId(5),
        power: PowerId(6),
    };
    let mut meta = [0; META_MAX];
    let (head, len) = notice.encode(&mut meta);
    head.encode(&mut sequence, &mut bytes);
    all.update(&bytes);
    all.update(&meta[..len]);
    for kind in [Kind::Welcome, Kind::Credits] {
        let mut head = Head::new(kind);
        head.credits = 256;
        head.encode(&mut sequence, &mut bytes);
        all.update(&bytes);
    }
    // Compare one header in full, so that a failure shows which byte differs.
    let mut first = [0; HEAD];
    let mut head = Head::new(Kind::Flush);
    (head.volume, head.stable, head.tag, head.disk) = (VOLUME, Version(2), 9, 1);
    head.encode(&mut Sequence::new(&KEY, true), &mut first);
    assert_eq!(first.map(|b| format!("{b:02x}")).concat(), GOLDEN_HEAD);
    assert_eq!(all.finalize().to_hex()[..32].to_string(), GOLDEN);
}

const GOLDEN_HEAD: &str = "556246310700000000000000000000000700000000000000020000000000000009000000010000000000000000000000000000000000000000000000b666de04";
const GOLDEN: &str = "960cae95fba3ac6ae7118a8f65c26b7f";
