//! Follows the serial log of the drill's guest, and notes when each line came. Both guests print these, after
//! `UNIBODY-GUEST OK` and with numbers of eight hexadecimal digits:
//!
//! | line | meaning |
//! | --- | --- |
//! | `began` | it has booted, and its first request is answered |
//! | `found N`, `differs N` | the disk is marked with generation N, whose data is right, or not. Zero: it has no mark |
//! | `wrote N` | it has written and flushed the next generation |
//! | `load REQUESTS CLOCK P99` | the built-in guest's load so far. A unit of the clock is 1,024 units of the latency |
//! | `fio IOPS P99` | the result of Linux's load, with the latency in units of 100 ns |
//!
//! QEMU logs a byte twice when the reader of the console is some hundred bytes behind. Such a line is not understood, and is
//! skipped. So Linux prints each line twice. The built-in guest's lines are its first bytes, or are followed by newer ones.

use std::fs::File;
use std::io::{Read, Seek, SeekFrom};
use std::path::PathBuf;
use std::sync::mpsc;
use std::time::{Duration, Instant};

use unibody_vmm_adapter::guest;

const POLL: Duration = Duration::from_millis(4);
/// Longer lines are dropped.
const LINE_BYTES_MAX: usize = 1 << 20;

/// What a guest's load has reached.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Speed {
    pub(super) iops: f64,
    pub(super) p99_us: f64,
}

/// What the guest has said since it last booted.
pub(super) struct Boot {
    pub(super) began: Instant,
    /// The generation on the disk, and whether its data is right.
    pub(super) found: Option<(u32, bool)>,
    pub(super) wrote: Option<u32>,
    /// The first and the last report of the built-in guest.
    reports: Option<[(Instant, [u32; 3]); 2]>,
    fio: Option<Speed>,
}

impl Boot {
    /// The result of fio, or that of the built-in guest once it has worked for `time`.
    pub(super) fn speed(&self, time: Duration) -> Option<Speed> {
        let Some([(from, first), (to, last)]) = self.reports else {
            return self.fio;
        };
        let [requests, clock] = [0, 1].map(|index| f64::from(last[index].wrapping_sub(first[index])));
        let seconds = (to - from).as_secs_f64();
        (to - from >= time && clock > 0.0).then(|| Speed {
            iops: requests / seconds,
            p99_us: f64::from(last[2]) / 1024.0 * seconds / clock * 1e6,
        })
    }
}

/// What was heard so far.
#[derive(Default)]
pub(super) struct Heard {
    pub(super) boots: usize,
    pub(super) boot: Option<Boot>,
    /// The first failure that the guest has reported, until it is taken.
    pub(super) failure: Option<String>,
}

impl Heard {
    fn take(&mut self, at: Instant, line: &str) {
        let panic = || Some(Err(line[line.find("Kernel panic")?..].trim().to_owned()));
        let said = match guest::verdict_in(line).or_else(panic) {
            Some(Ok(said)) => said,
            Some(Err(why)) => {
                self.failure.get_or_insert(why);
                return;
            }
            None => return,
        };
        let (word, rest) = said.split_once(' ').unwrap_or((&said, ""));
        if word == "began" && self.boot.as_ref().is_none_or(|boot| boot.found.is_some()) {
            self.boots += 1;
            self.boot = Some(Boot {
                began: at,
                found: None,
                wrote: None,
                reports: None,
                fio: None,
            });
        }
        let Some(boot) = &mut self.boot else { return };
        let numbers: Vec<_> = rest
            .split(' ')
            .map_while(|word| u32::from_str_radix(word, 16).ok().filter(|_| word.len() == 8))
            .collect();
        match (word, &numbers[..]) {
            ("found" | "differs", &[generation]) => boot.found = Some((generation, word == "found")),
            ("wrote", &[generation]) => boot.wrote = Some(generation),
            ("load", &[requests, clock, p99]) => {
                let report = (at, [requests, clock, p99]);
                boot.reports.get_or_insert([report; 2])[1] = report;
            }
            ("fio", &[iops, p99]) => {
                boot.fio = Some(Speed {
                    iops: iops.into(),
                    p99_us: f64::from(p99) / 10.0,
                });
            }
            _ => {}
        }
    }
}

/// A serial log. A thread reads it until this is dropped.
pub(super) struct Console {
    lines: mpsc::Receiver<(Instant, String)>,
    _reading: mpsc::Sender<()>,
    pub(super) heard: Heard,
}

impl Console {
    pub(super) fn follow(log: PathBuf) -> Self {
        let ((sender, lines), (_reading, ended)) = (mpsc::channel(), mpsc::channel());
        std::thread::spawn(move || {
            let (mut offset, mut text) = (0, Vec::new());
            while ended.recv_timeout(POLL) == Err(mpsc::RecvTimeoutError::Timeout) {
                let Ok(mut file) = File::open(&log) else { continue };
                // A VMM may empty the log when it starts, and the node does when it is long.
                if file.metadata().is_ok_and(|meta| meta.len() < offset) {
                    offset = 0;
                }
                let new = file
                    .seek(SeekFrom::Start(offset))
                    .and_then(|_| file.read_to_end(&mut text));
                offset += new.unwrap_or(0) as u64;
                while let Some(end) = text.iter().position(|&byte| byte == b'\n') {
                    let line = String::from_utf8_lossy(text.drain(..=end).as_slice()).into_owned();
                    sender.send((Instant::now(), line)).ok();
                }
                if text.len() > LINE_BYTES_MAX {
                    text.clear();
                }
            }
        });
        Console {
            lines,
            _reading,
            heard: Heard::default(),
        }
    }

    /// Takes in the new lines.
    pub(super) fn listen(&mut self) {
        for (at, line) in self.lines.try_iter() {
            self.heard.take(at, &line);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_clock_of_the_guest_is_measured_by_ours() {
        let (mut heard, start) = (Heard::default(), Instant::now());
        for (seconds, line) in [
            (0, "UNIBODY-GUEST OK load 0000UNIBODY-GUEST OK began"),
            (0, "UNIBODY-GUEST OK differs 00000002\r"),
            (1, "UNIBODY-GUEST OK load 00000100 ffff8000 00000001"),
            (3, "UNIBODY-GUEST OK load 00000900 00008000 00000800"),
        ] {
            heard.take(start + Duration::from_secs(seconds), line);
        }
        let boot = heard.boot.unwrap();
        assert_eq!((heard.boots, boot.found, boot.wrote), (1, Some((2, false)), None));
        assert_eq!(boot.speed(Duration::from_secs(3)), None);
        // The p99 is two units of a clock that makes 32,768 in a second.
        let expected = Speed {
            iops: 1024.0,
            p99_us: 2e6 / 32768.0,
        };
        assert_eq!(boot.speed(Duration::from_secs(2)), Some(expected));
    }

    #[test]
    fn a_line_counts_once_and_not_if_it_has_a_byte_twice() {
        let mut heard = Heard::default();
        for line in [
            "began",
            "began",
            "fio 00000010 00000014",
            "fio 000000100 00000014",
            "fio 00000010 000000144",
        ] {
            heard.take(Instant::now(), &format!("UNIBODY-GUEST OK {line}"));
        }
        let expected = Speed {
            iops: 16.0,
            p99_us: 2.0,
        };
        assert_eq!(
            (heard.boots, heard.boot.unwrap().speed(Duration::ZERO)),
            (1, Some(expected))
        );
    }

    #[test]
    fn a_panic_is_a_failure() {
        let mut heard = Heard::default();
        heard.take(
            Instant::now(),
            "[    1.5] Kernel panic - not syncing: no init\r\n",
        );
        assert_eq!(heard.failure.unwrap(), "Kernel panic - not syncing: no init");
    }
}
