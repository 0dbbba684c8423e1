//! Once all digests of a region have arrived, plans the content of each extent (`plan`) and starts the changes.

mod removed;

use crate::ids::{EXTENTS_PER_REGION, Version};
use crate::mirror::parts::chunk::slots;
use crate::mirror::parts::index::TaskId;
use crate::mirror::parts::plan::{Plan, Source, Terms, VIEWS_MAX, View, agree, plan};
use crate::mirror::parts::requests::Step;
use crate::mirror::parts::task::{PASSES_MAX, Stage};
use crate::mirror::{Effect, Mirror};
use crate::planted::{self, Bug};
use crate::replica::Request;

impl Mirror {
    pub(super) fn plan_region(&mut self, t: TaskId, out: &mut Vec<Effect>) {
        let c = self.tasks[t].chunk;
        if self.survey_beneath(t, out) {
            return;
        }
        self.defer_removed(t);
        self.defer_leftovers(t);
        let has_torn_copies = self.may_have_torn_copies(c);
        let task = &mut self.tasks[t];
        let (epoch, history) = (task.epoch, &self.config.history);
        let is_upper = epoch != Version::ZERO;
        let may_undo = !is_upper || planted::on(Bug::GivenUpUndoneEarly);
        if (task.given_up == 0 || !may_undo)
            && agree(task.digests.iter().flatten().map(|digest| &**digest), is_upper)
        {
            return self.compare_bytes(t, out);
        }
        let mut views_at = [0u8; VIEWS_MAX];
        let mut n = 0;
        for slot in slots(task.members) {
            views_at[n] = slot;
            n += 1;
        }
        // What a snapshot shows was durable before the snapshot existed, so it cannot be torn.
        let is_frozen = history
            .retained
            .iter()
            .any(|&view| history.epochs(view).shows(epoch));
        let terms = Terms {
            is_upper,
            adopt: !is_frozen
                && !has_torn_copies
                && task.suspect & task.in_sync == 0
                && task.in_doubt & task.in_sync == task.in_sync,
            given_up: task.given_up != 0,
        };
        task.plans.clear();
        for e in 0..EXTENTS_PER_REGION {
            let views: [Option<View<'_>>; VIEWS_MAX] = std::array::from_fn(|i| {
                (i < n).then(|| {
                    let slot = usize::from(views_at[i]);
                    let there = &self.chunks[c].slots[slot];
                    View {
                        digest: &task.digests[slot].as_ref().expect("every member has answered")[e],
                        in_sync: task.in_sync >> slot & 1 != 0,
                        whole: there.active && there.clean >> task.region & 1 != 0,
                        suspect: task.suspect >> slot & 1 != 0,
                        in_doubt: task.in_doubt >> slot & 1 != 0,
                    }
                })
            });
            let views: [View<'_>; VIEWS_MAX] =
                std::array::from_fn(|i| views[i].or(views[0]).expect("a task has members"));
            let mut planned = plan(&views[..n], terms).expect("a task has an in-sync member");
            // The plan is indexed by view. Translate its indexes to slots.
            let (mut install, mut repairs) = ([None; VIEWS_MAX], 0);
            for (i, (&slot, blocks)) in views_at[..n].iter().zip(planned.install).enumerate() {
                install[usize::from(slot)] = blocks;
                repairs |= (planned.repairs >> i & 1) << slot;
            }
            (planned.install, planned.repairs) = (install, repairs);
            for source in &mut planned.source {
                *source = match *source {
                    Source::None | Source::Given => *source,
                    Source::Good(i) => Source::Good(views_at[usize::from(i)]),
                    Source::Raw(i) => Source::Raw(views_at[usize::from(i)]),
                };
            }
            task.plans.push(planned);
        }
        if self.give_up_rotten(t) || self.may_be_readable(t, terms.adopt) {
            return self.give_up(t);
        }
        let task = &mut self.tasks[t];
        let lost = std::array::from_fn(|e| task.plans[e].given_up());
        let before = std::mem::replace(&mut task.lost, lost);
        if task.passes < PASSES_MAX && lost.iter().zip(before).any(|(now, before)| now & !before != 0) {
            // A read error may be transient. A block is lost only if a second read also fails.
            task.verify = true;
            return self.begin_digests(t, out);
        }
        if self.replace_on_branches(t, out) {
            return;
        }
        let task = &self.tasks[t];
        // Without the mark a store forgets the zeros of epoch zero, and outdated stripes would show.
        let hides_stripes =
            may_undo && task.given_up & task.in_sync != 0 && self.stripes_beneath((c, task.region)).is_some();
        let unknown = hides_stripes
            || task.plans.iter().any(|plan| plan.unknown != 0) && !planted::on(Bug::UnknownIsHole);
        let untold = task.members & !task.given_up;
        if unknown && untold != 0 {
            // The mark has to exist before anything is copied. Without it, unknown blocks would read as
            // zeros.
            return self.give_up_region(t, untold, false, out);
        }
        let task = &mut self.tasks[t];
        if task
            .plans
            .iter()
            .all(|plan| plan.install.iter().all(Option::is_none))
        {
            if task.given_up != 0 && !unknown && may_undo {
                task.undo = true;
                return self.flush_members(t, out);
            }
            let mut extents = task.digests.iter().flatten().flat_map(|digest| digest.iter());
            task.is_flawed |= extents.any(|extent| extent.bad & extent.image.valid != 0);
            return self.compare_bytes(t, out);
        }
        if task.passes >= PASSES_MAX {
            return self.postpone(t);
        }
        self.carry_out_plans(t, out);
    }

    /// Starts the changes that the task has planned.
    pub(super) fn carry_out_plans(&mut self, t: TaskId, out: &mut Vec<Effect>) {
        let task = &mut self.tasks[t];
        if !task.take_memory() {
            return self.postpone(t);
        }
        task.stage = Stage::Copying;
        let differs = |plan: &Plan| {
            let changed = |slot| plan.install[usize::from(slot)].is_some() && plan.repairs >> slot & 1 == 0;
            slots(task.in_sync).any(changed)
        };
        if task.plans.iter().any(differs) {
            // Block reads of the region and freeze the stable version until the replicas are equal. If this owner dies
            // now, only one replica may have the result, and only its dirty mark reveals that.
            let (c, region) = (task.chunk, task.region);
            self.unsettle(c, region);
        }
        self.tasks[t].next_extent = 0;
        self.copy_extents(t, out);
    }

    /// Marks the region's unknown blocks as lost on `members`. With `undo`, removes the mark because none is unknown
    /// any more.
    pub(super) fn give_up_region(&mut self, t: TaskId, members: u8, undo: bool, out: &mut Vec<Effect>) {
        let task = &mut self.tasks[t];
        task.stage = Stage::GivingUp;
        let (c, region) = (task.chunk, task.region);
        for slot in slots(members) {
            let request = Request::GiveUp {
                chunk: self.chunk_ref(c, slot),
                region,
                undo,
            };
            self.send_step(t, Step::GiveUp { slot }, slot, request, out);
        }
    }
}
