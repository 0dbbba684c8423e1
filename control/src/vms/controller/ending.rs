//! Ends the VMs that the control state no longer wants here.
//!
//! A VM is killed only at a deadline. Without one its guest is asked again and again, each time by a short piece of work, so
//! that users' requests get their turn in between.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use unibody_vmm_adapter::ASK_INTERVAL;

use super::VmController;
use crate::vms::context::Context;
use crate::vms::wishes::End;

/// How long the work that asks a guest waits for it. Most guests are off by then.
const ANSWER_TIME: Duration = Duration::from_secs(5);
/// A guest that still runs after this time is reported.
const PATIENCE: Duration = Duration::from_secs(60);

/// A request to shut down that has no deadline.
pub(super) struct Asking {
    end: End,
    since: Instant,
    /// When the guest is asked next.
    next: Instant,
    /// It is not asked, because it is paused.
    is_spared: bool,
}

impl Asking {
    /// What an operator should know about a guest that has not shut down.
    pub(super) fn trouble(&self, name: &str) -> Option<String> {
        if self.is_spared {
            return Some(format!(
                "it is paused, so it is not shut down: `unibody vm resume {name}` lets it run"
            ));
        }
        let command = match self.end {
            End::Leave => format!("vm reboot {name} --timeout 0"),
            _ => format!("vm kill {name}"),
        };
        (self.since.elapsed() >= PATIENCE).then(|| {
            format!(
                "its guest has not shut down, and is asked until it does: `unibody {command}` cuts its power"
            )
        })
    }
}

impl VmController {
    /// Ends a running VM, or lets it be. `ordered`: when a shutdown of the cluster kills it.
    pub(super) fn follow_wish(
        &mut self,
        context: &Context,
        name: &str,
        wish: Option<End>,
        ordered: Option<Instant>,
    ) {
        let (now, vm) = (Instant::now(), self.vms.entry(name.to_owned()).or_default());
        let asked = match wish {
            Some(End::Within(time)) => Some(now + time),
            _ => None,
        };
        let was_ordered = std::mem::replace(&mut vm.is_shut_down, asked.is_none() && ordered.is_some());
        match (asked.into_iter().chain(ordered).min(), &vm.work, wish) {
            (Some(kills_at), ..) => self.end_vm(context, name, now, kills_at),
            // The cluster has resumed, and the guest still runs.
            (None, Some(work), _) if was_ordered => work.cancelled.store(true, Ordering::Relaxed),
            (None, _, Some(end)) => self.ask_guest(context, name, now, end),
            (None, _, None) => vm.clear_failures(),
        }
    }

    /// Ends a VM, and kills it if its guest has not shut down by `kills_at`. Work in progress that waits longer for
    /// the guest is cancelled first.
    fn end_vm(&mut self, context: &Context, name: &str, now: Instant, kills_at: Instant) {
        let vm = self.vms.entry(name.to_owned()).or_default();
        // The pause after a request that has failed must not delay a kill.
        if vm.asking.take().is_some() {
            vm.not_before = None;
        }
        let kills_at = vm.kills_at.into_iter().fold(kills_at, Instant::min);
        let timeout = kills_at.saturating_duration_since(now);
        match &vm.work {
            Some(work) if work.kills_at.is_none_or(|at| at > kills_at) => {
                work.cancelled.store(true, Ordering::Relaxed)
            }
            Some(_) => {}
            None => self.work(context, name, Some(kills_at), move |host, name, cancelled| {
                host.stop(name, timeout, cancelled)
            }),
        }
    }

    /// Asks a guest to shut down, if that is due. Work in progress is cancelled first, unless it ends the VM too.
    fn ask_guest(&mut self, context: &Context, name: &str, now: Instant, end: End) {
        let is_spared = end == End::Leave && self.host.paused().iter().any(|paused| paused == name);
        let vm = self.vms.entry(name.to_owned()).or_default();
        let is_ready = vm.is_ready();
        let asking = vm.asking.get_or_insert(Asking {
            end,
            since: now,
            next: now,
            is_spared,
        });
        (asking.end, asking.is_spared) = (end, is_spared);
        if is_spared {
            asking.since = now;
        }
        if is_spared || now < asking.next {
            return;
        }
        if let Some(work) = vm.work.as_ref().filter(|work| work.kills_at.is_none()) {
            work.cancelled.store(true, Ordering::Relaxed);
        } else if is_ready {
            asking.next = now + ASK_INTERVAL;
            self.work(context, name, None, |host, name, cancelled| {
                host.ask_to_stop(name, ANSWER_TIME, cancelled)
            });
        }
    }
}
