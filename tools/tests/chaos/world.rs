//! The volumes of a run with their guests, and what must hold for them.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::{JoinHandle, sleep};
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use unibody_dataplane::mirror::Limits;
use unibody_harness::each;
use unibody_tests::sim::common::random::Random;

use super::guest::{Export, Guest, MIB, Op, Request};
use super::model::Model;
use super::site::{Site, TIMEOUT};

/// A snapshot or a backup.
#[derive(Clone)]
pub(super) struct Saved {
    pub(super) name: String,
    pub(super) size: u64,
    pub(super) model: Model,
}

pub(super) struct Volume {
    pub(super) size: u64,
    pub(super) guest: Arc<Guest>,
    pub(super) snapshots: Vec<Saved>,
    thread: Option<JoinHandle<Vec<(Export, Request)>>>,
}

impl Drop for Volume {
    fn drop(&mut self) {
        self.guest.is_running.store(false, Ordering::Relaxed);
    }
}

pub(super) struct World {
    pub(super) site: Site,
    pub(super) random: Random,
    /// The oldest is first. Any other volume in the status is to be deleted.
    pub(super) volumes: Vec<Volume>,
    pub(super) backups: Vec<Saved>,
    /// The last status that a node has answered with.
    pub(super) status: Value,
    /// A disk was nearly full during this step, so writes may fail.
    pub(super) was_full: bool,
}

/// The item of a list with this name, or null.
pub(super) fn named<'a>(list: &'a Value, name: &str) -> &'a Value {
    each(list)
        .find(|item| item["name"] == name)
        .unwrap_or(&Value::Null)
}

pub(super) fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().into()
}

pub(super) fn is_served(volume: &Value) -> bool {
    matches!(
        volume["state"].as_str(),
        Some("healthy" | "degraded" | "healing" | "moving")
    )
}

impl World {
    pub(super) fn new(site: Site, random: Random) -> Self {
        let status = json!({ "disks": [], "volumes": [] });
        World {
            site,
            random,
            volumes: Vec::new(),
            backups: Vec::new(),
            status,
            was_full: false,
        }
    }

    pub(super) fn pick<T: Clone>(&mut self, from: &[T]) -> T {
        from[self.random.below(from.len() as u64) as usize].clone()
    }

    pub(super) fn names(&self) -> Vec<String> {
        self.volumes
            .iter()
            .map(|volume| volume.guest.name.clone())
            .collect()
    }

    pub(super) fn volume(&mut self, name: &str) -> &mut Volume {
        self.volumes
            .iter_mut()
            .find(|volume| volume.guest.name == name)
            .unwrap()
    }

    /// Gives a new volume its guest.
    pub(super) fn adopt(&mut self, name: &str, size: u64, model: Model) {
        let guest = Arc::new(Guest::new(name, model));
        self.volumes.push(Volume {
            size,
            guest,
            snapshots: Vec::new(),
            thread: None,
        });
        self.order(
            &format!("volume attach {name} {}", self.socket_flag(name)),
            |status| named(&status["volumes"], name)["socket"].is_string(),
        );
        self.look();
    }

    pub(super) fn socket_flag(&self, name: &str) -> String {
        match self.site.shape.is_alone {
            true => format!("--socket {}.sock", self.site.path(name)),
            false => String::new(),
        }
    }

    pub(super) fn delete(&mut self, name: &str) {
        self.stop_guest(name);
        self.volumes.retain(|volume| volume.guest.name != name);
        self.order(&format!("volume delete {name} --snapshots"), |status| {
            named(&status["volumes"], name).is_null()
        });
    }

    /// Gets the status, and tells the guests where their volumes are. False if there is no current one.
    pub(super) fn look(&mut self) -> bool {
        self.site.check_processes();
        let Ok(status) = self.site.run("status --json") else {
            return false;
        };
        self.status = serde_json::from_str(&status).unwrap();
        self.was_full |= self.is_fuller_than(90);
        for Volume { guest, .. } in &self.volumes {
            let volume = named(&self.status["volumes"], &guest.name);
            let pid = self
                .site
                .pid(volume["owner"].as_str().unwrap_or(&self.site.nodes[0].name));
            *guest.export.lock().unwrap() = volume["socket"].as_str().zip(pid).map(|(socket, pid)| Export {
                socket: socket.into(),
                pid,
                generation: volume["generation"].as_u64(),
            });
        }
        self.status["confirmed"] != false
    }

    pub(super) fn has_all_disks(&self) -> bool {
        let mut disks = self
            .site
            .disks
            .iter()
            .map(|disk| named(&self.status["disks"], &disk.path));
        disks.all(|disk| disk["state"] == "online" && disk["free"].is_u64())
    }

    /// Whether any disk is.
    pub(super) fn is_fuller_than(&self, percent: u64) -> bool {
        let mut disks = each(&self.status["disks"])
            .filter_map(|disk| disk["free"].as_u64().zip(disk["capacity"].as_u64()));
        disks.any(|(free, capacity)| (capacity - free) * 100 > capacity * percent)
    }

    /// Looks until `is` holds. False if it does not within `time`.
    pub(super) fn watch(&mut self, time: Duration, mut is: impl FnMut(&mut World) -> bool) -> bool {
        let begun = Instant::now();
        while !(self.look() && is(self)) {
            if begun.elapsed() > time {
                return false;
            }
            sleep((begun.elapsed() / 3).clamp(Duration::from_millis(100), Duration::from_secs(2)));
        }
        true
    }

    pub(super) fn until(&mut self, what: &str, is: impl FnMut(&mut World) -> bool) {
        assert!(self.watch(TIMEOUT, is), "{what}: not within {TIMEOUT:?}");
    }

    /// Waits for what needs room. While a disk has too little, the operator deletes a volume from time to time.
    pub(super) fn until_with_room(&mut self, what: &str, is: impl FnMut(&mut World) -> bool) {
        assert!(self.watch_with_room(is), "{what}: not within {TIMEOUT:?}");
    }

    fn watch_with_room(&mut self, mut is: impl FnMut(&mut World) -> bool) -> bool {
        let mut since = Instant::now();
        self.watch(TIMEOUT, |w| {
            let is_done = is(w);
            if !is_done && since.elapsed() > Duration::from_secs(10) && w.is_fuller_than(w.site.shape.tight())
            {
                w.names().iter().take(1).for_each(|name| w.delete(name));
                since = Instant::now();
            }
            is_done
        })
    }

    /// Repeats a command that works only once, until it is accepted or its effect shows.
    pub(super) fn order(&mut self, line: &str, is_done: impl Fn(&Value) -> bool) {
        self.until(line, |w| is_done(&w.status) || w.site.attempt(line, &[]));
    }

    /// Waits until all nodes and disks are in service, and all volumes have their full redundancy.
    pub(super) fn heal(&mut self) {
        let has_copies = |w: &mut World| {
            let (status, site, names) = (&w.status, &w.site, w.names());
            // Commands that have failed can leave volumes behind.
            for name in each(&status["volumes"]).map(|volume| text(&volume["name"])) {
                if !names.contains(&name) && !name.starts_with('#') {
                    site.ask(&format!("volume delete {name} --snapshots")).ok();
                }
            }
            let has_nodes = site.shape.is_alone || {
                let voters = each(&status["nodes"]).filter(|node| node["role"] == "voter");
                voters.count() == (site.nodes.len() - 1) / 2 * 2
                    && site
                        .nodes
                        .iter()
                        .all(|node| named(&status["nodes"], &node.name)["alive"] == true)
            };
            has_nodes
                && w.has_all_disks()
                && each(&status["volumes"]).all(|volume| volume["in_sync"] == volume["replicas"])
        };
        let unhealthy = |w: &World| {
            Vec::from_iter(
                each(&w.status["volumes"])
                    .filter(|volume| volume["state"] != "healthy")
                    .cloned(),
            )
        };
        if self.watch_with_room(|w| has_copies(w) && unhealthy(w).is_empty()) {
            return;
        }
        // A column's rebuild cannot tell a torn stripe from a rotten one, and waits for the old disk of that column.
        let lacks_columns = |volume: &Value| volume["coded"]["columns_unbuilt"].as_u64() > Some(0);
        let has_cause = self.site.has_crashed && self.site.has_lost_disk;
        // A clone waits with its base, which is judged by itself.
        let is_excused = |volume: &Value| lacks_columns(volume) || !volume["degraded_base"].is_null();
        let may_wait = has_cause && has_copies(self) && unhealthy(self).iter().all(is_excused);
        assert!(may_wait, "everything heals: not within {TIMEOUT:?}");
        eprintln!("a column's rebuild may be waiting for its old disk");
        let time = Duration::from_millis(Limits::default().away_ms);
        let has_healed = self.watch(time, |w| has_copies(w) && unhealthy(w).is_empty());
        assert!(has_healed, "the columns heal: not within another {time:?}");
    }

    pub(super) fn start_guests(&mut self) {
        let seed = self.random.draw();
        for (volume, number) in self.volumes.iter_mut().zip(0..) {
            let (guest, size) = (volume.guest.clone(), volume.size);
            if !guest.is_running.swap(true, Ordering::Relaxed) {
                volume.thread = Some(std::thread::spawn(move || {
                    guest.run(size, Random::new(seed ^ number))
                }));
            }
        }
    }

    pub(super) fn stop_guests(&mut self) {
        self.names().iter().for_each(|name| self.stop_guest(name));
    }

    /// Stops a guest, and judges its errors.
    pub(super) fn stop_guest(&mut self, name: &str) {
        let volume = self.volume(name);
        volume.guest.is_running.store(false, Ordering::Relaxed);
        let Some(thread) = volume.thread.take() else {
            return;
        };
        thread.thread().unpark();
        let errors = thread
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic));
        if !errors.is_empty() {
            self.until("a node answers", |_| true);
            let now = self.volume(name).guest.export();
            let errors = errors
                .into_iter()
                .filter(|(export, _)| Some(export) == now.as_ref());
            errors.for_each(|(_, request)| self.judge(name, &request));
        }
    }

    /// An owner that stays may fail a request only for lack of room.
    pub(super) fn judge(&self, name: &str, request: &Request) {
        let needs_room = matches!(request.0, Op::Write | Op::Zero);
        assert!(needs_room && self.was_full, "{request:?} of {name} has failed");
    }

    /// Stops the guest, and goes over a range, 1 MiB at a time. It follows the volume to another owner. Returns the first request that fails,
    /// or takes longer than `patience`.
    pub(super) fn try_io(
        &mut self,
        name: &str,
        op: Op,
        mut range: Range<u64>,
        patience: Duration,
    ) -> Result<(), Request> {
        self.stop_guest(name);
        let guest = self.volume(name).guest.clone();
        let connect = || {
            guest
                .export()
                .and_then(|export| Some((export.connect()?, Some(export))))
        };
        let mut connection = connect();
        while !range.is_empty() {
            if connection.is_none() {
                self.until(&format!("{name} is served"), |_| {
                    connection = connect();
                    connection.is_some()
                });
            }
            let (client, export) = connection.as_mut().unwrap();
            let request = (op, range.start..range.end.min(range.start + MIB));
            let failed = guest.send(client, std::slice::from_ref(&request), |time| {
                self.look();
                time < patience && guest.export() == *export
            });
            if failed.is_some_and(|failed| failed.is_empty()) {
                range.start = request.1.end;
                continue;
            }
            let has_moved = guest.export() != *export;
            self.until("a node answers", |_| true);
            if !has_moved && guest.export() == *export {
                return Err(request);
            }
            connection = None;
        }
        Ok(())
    }

    /// The same for a whole volume, with a verdict.
    pub(super) fn io(&mut self, name: &str, op: Op) {
        let size = self.volume(name).size;
        if let Err(request) = self.try_io(name, op, 0..size, TIMEOUT) {
            self.judge(name, &request);
        }
    }

    /// Reads every byte of every volume.
    pub(super) fn check(&mut self) {
        self.names().iter().for_each(|name| self.io(name, Op::Read));
    }

    /// Reads a volume that may have lost data. That excuses errors, but no wrong bytes. Returns whether it is whole.
    pub(super) fn check_remains(&mut self, name: &str, size: u64) -> bool {
        let mut at = 0;
        while let Err((_, failed)) = self.try_io(name, Op::Read, at..size, Duration::from_secs(5)) {
            at = if is_served(named(&self.status["volumes"], name)) {
                failed.end
            } else {
                size
            };
        }
        at == 0
    }

    /// The bytes that are taken on all disks.
    pub(super) fn taken(&self) -> u64 {
        unibody_harness::taken(&self.status).iter().sum()
    }
}
