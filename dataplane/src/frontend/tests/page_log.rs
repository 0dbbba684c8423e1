//! Every page that a queue changes is in the page log.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use proptest::prelude::*;

use super::{NEXT, WRITE, header, poll, simple};
use crate::frontend::device::session::shared_memory;
use crate::frontend::fuzz::{DATA_AT, GUEST, Guest, MEMORY};
use crate::frontend::guest::Mapping;
use crate::frontend::page_log::PageLog;
use crate::frontend::{Completion, Kind};

const PAGE: u64 = 4096;
const LOG_BYTES: u64 = (GUEST + MEMORY) / PAGE / 8;

fn logged(bytes: u64) -> (Guest, File) {
    let (mut guest, log) = (
        Guest::new(32, false).unwrap(),
        shared_memory(bytes, true).unwrap(),
    );
    guest.pages = Some(Arc::new(PageLog(Mapping::new(&log, 0, bytes, 0).unwrap())));
    (guest, log)
}

/// Copies the marked pages and clears the log, as a VMM does. Returns their number.
fn copy_marked(guest: &Guest, log: &File, copy: &mut [u8]) -> usize {
    let mut bits = [0; LOG_BYTES as usize];
    log.read_exact_at(&mut bits, 0).unwrap();
    log.write_all_at(&[0; LOG_BYTES as usize], 0).unwrap();
    let marked =
        Vec::from_iter((0..LOG_BYTES * 8).filter(|page| bits[*page as usize / 8] >> (page % 8) & 1 != 0));
    for at in marked.iter().map(|page| page * PAGE - GUEST) {
        copy[at as usize..][..PAGE as usize].copy_from_slice(&guest.read(at, PAGE));
    }
    marked.len()
}

fn place() -> impl Strategy<Value = u64> {
    DATA_AT + PAGE..MEMORY - 3 * PAGE
}

proptest! {
    /// Reads, writes, GET_ID and an unknown kind, of which some fail after they have written.
    #[test]
    fn a_copy_of_the_marked_pages_equals_the_memory(
        requests in prop::collection::vec(
            (prop::sample::select(&[0, 1, 8, 99][..]), prop::collection::vec((place(), 1..24u32), 1..4), place(), any::<bool>()),
            1..6,
        )
    ) {
        let (guest, log) = logged(LOG_BYTES);
        guest.write(DATA_AT, &vec![0xee; (MEMORY - DATA_AT) as usize]);
        for (position, (kind, parts, status, _)) in (0..).zip(&requests) {
            let (head, at) = (5 * position, DATA_AT + 16 * u64::from(position));
            header(&guest, at, *kind, 0);
            guest.desc(0, head, GUEST + at, 16, NEXT, head + 1);
            let flags = if matches!(kind, 0 | 8) { NEXT | WRITE } else { NEXT };
            for (desc, (at, sectors)) in (head + 1..).zip(parts) {
                guest.desc(0, desc, GUEST + at, sectors * 512, flags, desc + 1);
            }
            guest.desc(0, head + 1 + parts.len() as u16, GUEST + status, 1, WRITE, 0);
            guest.offer(position, head);
        }
        guest.set_avail_idx(requests.len() as u16);
        let mut copy = guest.read(0, MEMORY);
        let mut queue = guest.queue(0, true, None);
        for request in poll(&mut queue) {
            copy_marked(&guest, &log, &mut copy);
            let (_, parts, _, fails) = &requests[usize::from(request.head / 5)];
            for (at, sectors) in parts.iter().filter(|_| request.kind == Kind::In) {
                guest.write(*at, &vec![request.head as u8; *sectors as usize * 512]);
            }
            queue.complete(request.head, if *fails { Completion::IoErr } else { Completion::Ok });
            queue.publish();
        }
        queue.publish();
        copy_marked(&guest, &log, &mut copy);
        queue.arm();
        queue.into_fds();
        copy_marked(&guest, &log, &mut copy);
        prop_assert!(copy == guest.read(0, MEMORY));
        prop_assert_eq!(guest.shared.disturbances.load(Ordering::Relaxed), 0);
    }
}

fn write_once(guest: &Guest) {
    simple(guest, 0, 1, 0, 65536);
    guest.set_avail_idx(1);
    let mut queue = guest.queue(0, false, None);
    assert_eq!(poll(&mut queue).len(), 1);
    queue.complete(0, Completion::Ok);
    queue.publish();
}

#[test]
fn a_write_marks_only_its_status() {
    let (guest, log) = logged(LOG_BYTES);
    write_once(&guest);
    assert_eq!(copy_marked(&guest, &log, &mut guest.read(0, MEMORY)), 1);
}

#[test]
fn a_log_that_is_too_short_spoils_the_move() {
    let (guest, _log) = logged(1);
    write_once(&guest);
    assert_eq!(guest.shared.disturbances.load(Ordering::Relaxed), 1);
}
