//! The steps of the drill's VM under one VMM: its start, its load, and an upgrade and a kill of its node.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use unibody_client::api::VmDetail;
use unibody_client::api::VmReboot;
use unibody_client::drills::Step;
use unibody_dataplane::frontend::Negotiated;

use super::console::{Boot, Console};
use super::linux::LOOP_BLOCKS;
use super::usage::{self, Meter};
use crate::drill::Machines;
use crate::drill::comparison::{Fate, Findings};
use crate::drill::session::Session;

/// A guest that ignores the power button is killed after this time, seconds.
pub(super) const SHUTDOWN: u64 = 1;
/// After so many reads a guest has checked blocks that it wrote after their count began.
const READS_MIN: u64 = 3 * LOOP_BLOCKS;
/// Time for a node that was started again to reach a leader.
const RETURN_TIMEOUT: Duration = Duration::from_secs(60);

/// A failure of one VMM. The drill goes on with the next.
#[derive(Debug)]
pub(super) struct Trouble(pub(super) String);

impl std::fmt::Display for Trouble {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.0)
    }
}

/// The drill's VM.
pub(super) struct Vm<'a> {
    pub(super) session: &'a mut Session,
    console: Console,
    patience: Duration,
    /// The generation that the disk has to have. `None` if a guest has ended while it wrote one.
    generation: Option<u32>,
    /// The VMM under which that was written.
    writer: String,
    /// The VMM's process, when the guest last booted.
    pid: Option<u32>,
}

fn pid_of(vm: &VmDetail) -> Option<u32> {
    vm.process["status"]["process"]["pid"].as_u64()?.try_into().ok()
}

impl<'a> Vm<'a> {
    pub(super) fn new(session: &'a mut Session, console: Console, patience: Duration) -> Self {
        Vm {
            session,
            console,
            patience,
            generation: Some(0),
            writer: String::new(),
            pid: None,
        }
    }

    fn detail(&self) -> Result<VmDetail> {
        self.session.client.vm(&self.session.name)
    }

    /// The sum of some counters of the volume, at the last poll.
    fn count(&self, names: &[&str]) -> Option<u64> {
        let counters = &self.session.own()?.counters;
        Some(names.iter().filter_map(|name| counters.get(name)).sum())
    }

    /// Polls until `outcome` has one. It is [`Trouble`] if the guest reports a failure, or after `time`.
    fn until<T>(
        &mut self,
        what: &str,
        time: Duration,
        mut outcome: impl FnMut(&Self) -> Result<Option<T>>,
    ) -> Result<T> {
        let end = Instant::now() + time;
        loop {
            self.session.poll()?;
            self.console.listen();
            if let Some(why) = self.console.heard.failure.take() {
                bail!(Trouble(format!(
                    "the guest reports: {}",
                    why.trim_start_matches("FAIL ")
                )));
            }
            if let Some(outcome) = outcome(self)? {
                return Ok(outcome);
            }
            if Instant::now() > end {
                bail!(Trouble(format!(
                    "the guest has not {what} within {} s",
                    time.as_secs()
                )));
            }
        }
    }

    /// The guest's last boot, if it has had more than `boots`.
    fn boot_after(&self, boots: usize) -> Option<&Boot> {
        let heard = &self.console.heard;
        heard.boot.as_ref().filter(|_| heard.boots > boots)
    }

    /// Waits until the guest has booted once more than `boots` times, and has passed the data on. Returns whether that was right.
    fn check_boot(&mut self, boots: usize, vmm: &mut Findings) -> Result<bool> {
        let mut pids = std::collections::BTreeSet::new();
        let wrote = self.until("booted", self.patience, |vm| {
            if let Some(wrote) = vm.boot_after(boots).and_then(|boot| boot.wrote) {
                return Ok(Some(wrote));
            }
            let detail = vm.detail()?;
            pids.extend(pid_of(&detail));
            match detail.summary.error {
                Some(why) => bail!(Trouble(format!("the VM does not start: {why}"))),
                // The first may be the one that has ended before this boot.
                None if pids.len() > 2 => bail!(Trouble("the VMM ends before its guest has booted".into())),
                None => Ok(None),
            }
        });
        let found = self.boot_after(boots).and_then(|boot| boot.found);
        let Some((found, is_equal)) = found else {
            return wrote.and_then(|_| bail!(Trouble("a line of the guest's serial port is lost".into())));
        };
        let expected = std::mem::replace(&mut self.generation, wrote.as_ref().ok().copied());
        let writer = std::mem::replace(&mut self.writer, vmm.name.clone());
        let wrong = match expected {
            Some(expected) if found != expected => Some(format!(
                "its guest found the data of boot {found}, not what boot {expected} wrote under {writer}"
            )),
            _ => (!is_equal)
                .then(|| format!("its guest found other data than boot {found} wrote under {writer}")),
        };
        if found > 0 || wrong.is_some() {
            *vmm.has_right_data.get_or_insert(true) &= wrong.is_none();
        }
        let is_right = wrong.is_none();
        wrong.into_iter().for_each(|why| vmm.fail(why));
        wrote?;
        self.pid = pid_of(&self.detail()?);
        Ok(is_right)
    }

    /// Has the VM run under `vmm`. It runs under `from`, or else is stopped. Returns the seconds of the stop and of the start,
    /// and whether the guest has found its data.
    pub(super) fn enter(&mut self, from: Option<&str>, vmm: &mut Findings) -> Result<(f64, f64, bool)> {
        self.console.listen();
        let (client, name) = (&self.session.client, &self.session.name);
        let (boots, began) = (self.console.heard.boots, self.session.now());
        let swap = || client.swap_vm(name, vmm.name.clone(), VmReboot::within(SHUTDOWN));
        let asked = match from {
            Some(from) if from == vmm.name => client.reboot_vm(name, VmReboot::within(SHUTDOWN)),
            Some(_) => swap(),
            None => swap().and_then(|()| client.start_vm(name, Some(self.session.plan.here.clone()))),
        };
        if let Err(error) = asked {
            bail!(Trouble(format!("the VM does not start: {error:#}")));
        }
        let stopped = self.session.now();
        let is_right = self.check_boot(boots, vmm)?;
        let data = match (is_right, self.generation) {
            (false, _) => "has found WRONG data",
            (true, Some(1)) => "has written its data",
            (true, _) => "has found its data",
        };
        let runs = self
            .session
            .mark(format!("the VM runs under {}: its guest {data}", vmm.name));
        Ok((stopped - began, runs - stopped, is_right))
    }

    /// Measures the boot that [`Vm::enter`] has seen, and its load. `node`: the process that serves the volume, if it is known.
    pub(super) fn measure(&mut self, vmm: &mut Findings, node: Option<u32>) -> Result<()> {
        let (status, pid, boots) = (
            self.detail()?.process["status"].take(),
            self.pid,
            self.console.heard.boots,
        );
        vmm.is_emulated = status["accel"].as_str().map(|accel| accel != "kvm");
        vmm.gaps = serde_json::from_value(status["confinement"]["gaps"].clone()).ok();
        let times = self.boot_after(0).zip(pid.and_then(usage::started));
        vmm.first_request_s = times.map(|(boot, started)| (boot.began - started).as_secs_f64());
        let (time, mut meter) = (self.session.plan.phase, Meter::default());
        let speed = self.until("finished its load", self.patience + time, |vm| {
            if vm.boot_after(boots).is_some() {
                bail!(Trouble("the guest has booted again during its load".into()));
            }
            let speed = vm.boot_after(0).and_then(|boot| boot.speed(time));
            if let Some(requests) = vm
                .count(&["reads", "writes", "flushes"])
                .filter(|_| speed.is_none())
            {
                meter.read(requests, [pid, node]);
            }
            Ok(speed)
        })?;
        (vmm.iops, vmm.p99_us) = (Some(speed.iops), Some(speed.p99_us));
        [vmm.cpu_us, vmm.node_cpu_us] = meter.per_request();
        vmm.memory_bytes = pid.and_then(usage::own_memory);
        if let Some(bits) = self.session.own().and_then(|volume| volume.negotiated) {
            let features = Negotiated {
                virtio: bits.virtio,
                protocol: bits.protocol,
            };
            (vmm.virtio_features, vmm.protocol_features) =
                (features.virtio_names(), features.protocol_names());
        }
        self.session.mark(format!(
            "under {} the guest makes {:.0} requests a second",
            vmm.name, speed.iops
        ));
        Ok(())
    }

    /// Waits until the guest's checked load runs, or until it has booted more than `boots` times.
    fn fate(&mut self, boots: usize, vmm: &mut Findings) -> Result<Fate> {
        let mut first = None;
        let fate = self.until("gone on with its requests", self.patience, |vm| {
            let reads = vm.count(&["reads"]);
            // A new process of the node counts from zero.
            first = first.into_iter().chain(reads).min();
            let goes_on = reads
                .zip(first)
                .is_some_and(|(reads, first)| reads >= first + READS_MIN);
            Ok(match vm.boot_after(boots) {
                Some(_) => Some(Fate::Restarted),
                None => (goes_on && pid_of(&vm.detail()?) == vm.pid).then_some(Fate::GoesOn),
            })
        })?;
        if fate == Fate::Restarted {
            self.check_boot(boots, vmm)?;
        }
        Ok(fate)
    }

    fn wait_until_whole(&mut self) -> Result<()> {
        self.session.wait("the volume's resync", |session| {
            Ok(session.own_volume().is_some_and(Session::is_whole))
        })
    }

    /// Records the guest's fate after `event`. It is lost if there is trouble.
    fn after(
        &mut self,
        event: &str,
        boots: usize,
        vmm: &mut Findings,
        field: fn(&mut Findings) -> &mut Option<Fate>,
    ) -> Result<Fate> {
        let fate = self.fate(boots, vmm).map_err(|error| match error.downcast() {
            Ok(Trouble(why)) => {
                *field(vmm) = Some(Fate::Lost);
                anyhow::Error::msg(Trouble(format!("after {event} of its node, {why}")))
            }
            Err(error) => error,
        })?;
        *field(vmm) = Some(fate);
        self.session.mark(format!(
            "after {event} of its node, the guest under {}: {}",
            vmm.name,
            fate.word()
        ));
        self.wait_until_whole().map(|()| fate)
    }

    /// Restarts the VM's node in place, and then kills it and starts it again.
    pub(super) fn shake(&mut self, vmm: &mut Findings, machines: &mut dyn Machines) -> Result<()> {
        let (node, client, boots) = (
            self.session.plan.here.clone(),
            self.session.client.clone(),
            self.console.heard.boots,
        );
        // The leader ends a drill if the node of a disk is silent that the drill has not named.
        let own = client
            .status()?
            .disks
            .into_iter()
            .filter(|disk| disk.node == node);
        self.session.plan.new.disks = own.map(|disk| disk.disk.uuid).collect();
        self.wait_until_whole()?;
        self.session.set(Step {
            disks: self.session.plan.new.disks.clone(),
            ..Step::default()
        })?;
        // The upgrade has to meet requests.
        self.fate(boots, vmm)?;
        crate::upgrade::restart(&client, &self.session.caller, &node).context("the node was not upgraded")?;
        self.wait_for_the_node()?;
        if self.after("an upgrade", boots, vmm, |vmm| &mut vmm.upgrade)? == Fate::Restarted {
            vmm.fail("its guest was restarted by an upgrade of its node".into());
        }
        let boots = self.console.heard.boots;
        machines.set_running(&node, false)?;
        machines.set_running(&node, true)?;
        self.wait_for_the_node()?;
        self.after("a kill", boots, vmm, |vmm| &mut vmm.kill).map(drop)
    }

    /// Waits until the node, whose process is new, renews the drill.
    fn wait_for_the_node(&self) -> Result<()> {
        let Session {
            client, name, caller, ..
        } = &*self.session;
        crate::upgrade::retry(caller, RETURN_TIMEOUT, || client.renew_drill(name, None))
    }

    /// Ends the VM, and forgets the failures that its guest has reported meanwhile.
    pub(super) fn stop(&mut self) -> Result<()> {
        self.console.listen();
        let boots = self.console.heard.boots;
        self.session.stop_guest(0)?;
        self.console.listen();
        self.console.heard.failure = None;
        if self.boot_after(boots).is_some() {
            self.generation = None;
        }
        Ok(())
    }
}
