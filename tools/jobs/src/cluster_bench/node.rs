//! The task of one node. The tasks keep step by the numbers of their steps: one when the volumes are filled, and one for each load.
//!
//! The first task leads. It begins a load, waits until all others have followed, and measures the whole cluster.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::ScopedJoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use unibody_client::api::NewVolume;
use unibody_client::tasks::Benching;
use unibody_client::waits::Interval;
use unibody_client::{Serving, Target};
use unibody_state::{TaskState, scratch_volume};

use super::load::{LOADS, Scratch};
use super::report::{Measured, NodeResult};
use crate::caller::{Caller, Event};

const POLL: Duration = Duration::from_millis(200);
/// A load runs for so long on all nodes before it is measured.
const RAMP: Duration = Duration::from_millis(500);
/// Another task must have begun within this time.
const PATIENCE: Duration = Duration::from_secs(60);

type Threads<'a> = Vec<ScopedJoinHandle<'a, Result<()>>>;

struct Part<'a> {
    work: &'a Benching,
    target: &'a Target,
    caller: &'a Caller,
    began: Instant,
}

/// Joins the threads that have ended. Fails if one of them has failed.
fn reap(threads: &mut Threads<'_>) -> Result<()> {
    let mut ended = threads.extract_if(.., |thread| thread.is_finished());
    ended.try_for_each(|thread| thread.join().expect("a load does not panic"))
}

impl Part<'_> {
    fn step(&self, what: &str) {
        self.caller.report(Event::Step {
            at: self.began.elapsed().as_secs_f64(),
            what: what.into(),
        });
    }

    fn wait(&self, threads: &mut Threads<'_>, mut is_done: impl FnMut(usize) -> Result<bool>) -> Result<()> {
        loop {
            self.caller.check()?;
            reap(threads)?;
            if is_done(threads.len())? {
                return Ok(());
            }
            std::thread::sleep(POLL);
        }
    }

    fn pass(&self, threads: &mut Threads<'_>, time: Duration) -> Result<()> {
        let end = Instant::now() + time;
        self.wait(threads, |_| Ok(Instant::now() >= end))
    }

    /// Waits until these tasks have made so many steps, or have succeeded.
    fn await_steps(&self, threads: &mut Threads<'_>, tasks: &[String], steps: usize) -> Result<()> {
        let client = self.target.cluster()?;
        let mut seen = Instant::now();
        tasks.iter().try_for_each(|id| {
            self.wait(threads, |_| match client.task(id) {
                Ok(task) if task.state == TaskState::Done => Ok(true),
                Ok(task) if task.state.has_ended() => {
                    bail!("node {}: {}", task.node, task.error.unwrap_or_default())
                }
                Ok(task) if task.state == TaskState::Running => {
                    seen = Instant::now();
                    Ok(task.steps.len() >= steps)
                }
                _ if seen.elapsed() < PATIENCE => Ok(false),
                other => bail!(
                    "node {} has not begun its part: see `unibody task list`",
                    other?.node
                ),
            })
        })
    }

    fn measure(&self, threads: &mut Threads<'_>, name: &str) -> Result<Measured> {
        let read = || anyhow::Ok((self.target.cluster()?.usage()?, self.target.waits(&[])?));
        self.pass(threads, RAMP)?;
        let before = read()?;
        self.pass(threads, Duration::from_millis(self.work.runtime_ms))?;
        let now = read()?;
        let is_scratch = |volume: &str| {
            let stem = volume.split('.').next().unwrap_or_default();
            self.work.tasks.iter().any(|id| scratch_volume(id) == stem)
        };
        Ok(Measured::new(
            name,
            [&before.0, &now.0],
            is_scratch,
            &Interval::between(&before.1, &now.1),
        ))
    }

    /// Takes the threads through all loads. Returns the measurements, if this task leads.
    fn run_loads(&self, id: &str, threads: &mut Threads<'_>, stage: &AtomicUsize) -> Result<Vec<Measured>> {
        let (leader, others) = self.work.tasks.split_at(1);
        let mut measured = Vec::new();
        for (index, load) in LOADS.iter().enumerate() {
            stage.store(index, Ordering::Relaxed);
            self.step(load.name);
            if leader[0] == id {
                self.await_steps(threads, others, 2 + index)?;
                measured.push(self.measure(threads, load.name)?);
            } else {
                self.await_steps(threads, leader, 3 + index)?;
            }
        }
        Ok(measured)
    }
}

/// Runs `each` on a thread for each volume while `steer` runs. Then it ends them.
fn beside<T>(
    volumes: &mut [Scratch],
    each: fn(&mut Scratch, &AtomicUsize) -> Result<()>,
    steer: impl FnOnce(&mut Threads<'_>, &AtomicUsize) -> Result<T>,
) -> Result<T> {
    let stage = &AtomicUsize::new(0);
    std::thread::scope(|scope| {
        let mut threads = Vec::from_iter(
            volumes
                .iter_mut()
                .map(|volume| scope.spawn(move || each(volume, stage))),
        );
        let result = steer(&mut threads, stage);
        stage.store(usize::MAX, Ordering::Relaxed);
        result
    })
}

/// The processor and the kernel of this machine.
fn machine() -> String {
    let read = |path| std::fs::read_to_string(path).unwrap_or_default();
    let (cpus, kernel) = (read("/proc/cpuinfo"), read("/proc/sys/kernel/osrelease"));
    let values = |key: &'static str| {
        cpus.lines()
            .filter_map(move |line| Some(line.strip_prefix(key)?.split_once(": ")?.1))
    };
    let model = values("model name").next().unwrap_or("unknown");
    format!(
        "{} CPUs ({model}), Linux {}",
        values("processor").count(),
        kernel.trim()
    )
}

/// Runs the task `id`.
pub(crate) fn run(id: &str, work: &Benching, target: &Target, caller: &Caller) -> Result<NodeResult> {
    ensure!(
        work.tasks.iter().any(|task| task == id),
        "`tasks` must include this task"
    );
    let part = Part {
        work,
        target,
        caller,
        began: Instant::now(),
    };
    let reading = target
        .waits(&[])?
        .nodes
        .remove(&work.node)
        .context("its node is too busy")?;
    // A node gives its new volumes to its reactors in turn.
    let create = |n: usize| {
        let new = NewVolume {
            near: Some(work.node.clone()),
            ..NewVolume::new(&format!("{}.{n}", scratch_volume(id)), work.size, work.mirror)
        };
        target.create_volume(&new, &Serving::default())?;
        Scratch::connect(&target.local_socket(&new.name)?, n as u64)
    };
    let mut volumes: Vec<_> = (0..reading.reactors.len()).map(create).collect::<Result<_>>()?;
    beside(&mut volumes, Scratch::fill, |threads, _| {
        part.wait(threads, |left| Ok(left == 0))
    })?;
    part.step("the scratch volumes are filled");
    part.await_steps(&mut Vec::new(), &work.tasks, 1)?;
    Ok(NodeResult {
        node: work.node.clone(),
        machine: machine(),
        reactors: volumes.len(),
        speed: reading.speed,
        measured: beside(&mut volumes, Scratch::follow, |threads, stage| {
            part.run_loads(id, threads, stage)
        })?,
    })
}
