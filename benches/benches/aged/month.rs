//! Takes the clones of all sites through the same days, and checks what they hold afterwards.

use std::collections::{HashSet, VecDeque};
use std::process::Command;
use std::time::Instant;

use unibody_harness::{Place, Vitastor, stdout};

use crate::ext4::{BLOCK, Content, Ext4, check};
use crate::site::Site;

/// Snapshots that a clone keeps, besides that of its backup.
const KEPT: usize = 2;

/// One backup of one clone.
pub(crate) struct Backup {
    pub(crate) restic_seconds: f64,
    /// For each site.
    pub(crate) seconds: Vec<f64>,
    /// For each site, MiB read for each block that the day has written.
    pub(crate) read: Vec<f64>,
}

/// What one clone should hold.
pub(crate) struct Guest {
    number: usize,
    pub(crate) disk: Ext4,
    snapshots: VecDeque<(u32, Content)>,
    /// One for each day.
    pub(crate) backups: Vec<Backup>,
}

fn timed<T>(work: impl FnOnce() -> T) -> (f64, T) {
    let (begun, result) = (Instant::now(), work());
    (begun.elapsed().as_secs_f64(), result)
}

impl Guest {
    pub(crate) fn new(place: &Place, image: &Ext4, number: usize) -> Self {
        let guest = Guest {
            number,
            disk: image.fork(place.str(&format!("vm{number}.raw")), number as u64),
            snapshots: VecDeque::new(),
            backups: Vec::new(),
        };
        guest.restic(&["init"]);
        guest
    }

    fn restic(&self, arguments: &[&str]) {
        let mut command = Command::new("restic");
        command
            .env("RESTIC_PASSWORD", "secret")
            .env_remove("RESTIC_PASSWORD_FILE");
        stdout(
            command
                .args(["--no-cache", "-r", &format!("{}.restic", self.disk.path)])
                .args(arguments),
        );
    }

    /// Writes, and a backup at night. The last day of a week also has a trim and a snapshot.
    ///
    /// A peer gets the same writes and snapshots, also those of the backups. It cannot trim.
    pub(crate) fn live(&mut self, sites: &[Site], peer: Option<&Vitastor>, day: u32, ends_week: bool) {
        let (n, writes, mut discards) = (self.number, self.disk.work_a_day(), Vec::new());
        if ends_week {
            discards = self.disk.trim();
            self.snapshots.push_back((day, self.disk.content.clone()));
        }
        let expired = (self.snapshots.len() > KEPT)
            .then(|| self.snapshots.pop_front())
            .flatten();
        if let Some(peer) = peer {
            expired
                .iter()
                .for_each(|(day, _)| peer.delete_snapshot(&format!("day{day}")));
            peer.write_blocks(writes.iter().map(|(block, _)| *block));
            ends_week.then(|| peer.snapshot(&format!("day{day}")));
            peer.snapshot(&format!("backup{day}"));
            (day > 1).then(|| peer.delete_snapshot(&format!("backup{}", day - 1)));
        }
        let live = |site: &Site| {
            site.beside_both(|| {
                if let Some((day, _)) = &expired {
                    site.snapshot("delete", n, &format!("day{day}"));
                }
                site.apply(n, &writes, &discards);
                if ends_week {
                    site.snapshot("create", n, &format!("day{day}"));
                }
            });
            site.nodes.settle();
            let (seconds, mib) = site.beside_quiet(|| timed(|| site.nodes.back_up(n, &format!("vm{n}"))));
            site.nodes.settle();
            (seconds, mib / writes.len() as f64)
        };
        let (seconds, read) = sites.iter().map(live).unzip();
        let (restic_seconds, ()) = timed(|| self.restic(&["backup", &self.disk.path]));
        self.backups.push(Backup {
            restic_seconds,
            seconds,
            read,
        });
    }

    /// Panics unless the clone, its snapshots and its last backup are right, and its copies agree.
    pub(crate) fn check(&self, place: &Place, site: &Site) {
        let n = self.number;
        let compare = |source: String, content| {
            let path = place.str(&format!("export of {source}.raw").replace(' ', "_"));
            site.nodes.run(n, &format!("volume export {source} {path}"));
            check(&path, content);
            std::fs::remove_file(path).unwrap();
        };
        compare(format!("vm{n}"), &self.disk.content);
        for (day, content) in &self.snapshots {
            compare(format!("vm{n} --snapshot day{day}"), content);
        }
        site.nodes.run(
            n,
            &format!("backup restore vm{n} --is-volume --repository ./vm{n} --name restored{n}"),
        );
        compare(format!("restored{n}"), &self.disk.content);
        site.nodes.run(n, &format!("volume delete restored{n}"));
        site.nodes.run(n, &format!("volume verify vm{n}"));
    }
}

/// The bytes that the image, the guests and their snapshots hold. A shared block counts once; zeros and trimmed blocks do not.
pub(crate) fn held(image: &Ext4, guests: &[Guest]) -> u64 {
    let mut views = vec![&image.content];
    for guest in guests {
        views.push(&guest.disk.content);
        views.extend(guest.snapshots.iter().map(|(_, content)| content));
    }
    let blocks = views.into_iter().flat_map(|content| content.iter().enumerate());
    let distinct: HashSet<_> = blocks.filter(|(_, hash)| **hash > Some(0)).collect();
    (distinct.len() * BLOCK) as u64
}
