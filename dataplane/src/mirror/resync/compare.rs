//! Once all digests of a region have arrived, plans the content of each extent (`plan`) and starts the changes.

mod removed;

use crate::ids::{EXTENTS_PER_REGION, Version};
use crate::mirror::parts::chunk::{Chunk, replicas_in};
use crate::mirror::parts::index::ResyncId;
use crate::mirror::parts::plan::{Plan, Source, Terms, VIEWS_MAX, View, agree, plan};
use crate::mirror::parts::requests::Step;
use crate::mirror::parts::resync::{PASSES_MAX, Resync, Stage};
use crate::mirror::{Effect, Mirror};
use crate::planted::{self, Bug};
use crate::replica::Request;

/// Plans each extent of a resync's region from the digests of its members.
fn plan_extents(resync: &mut Resync, chunk: &Chunk, terms: Terms) {
    let mut views_at = [0u8; VIEWS_MAX];
    let mut n = 0;
    for replica in replicas_in(resync.members) {
        views_at[n] = replica;
        n += 1;
    }
    resync.plans.clear();
    for extent_no in 0..EXTENTS_PER_REGION {
        let views: [Option<View<'_>>; VIEWS_MAX] = std::array::from_fn(|i| {
            (i < n).then(|| {
                let replica = usize::from(views_at[i]);
                let there = &chunk.replicas[replica];
                View {
                    digest: &resync.digests[replica]
                        .as_ref()
                        .expect("every member has answered")[extent_no],
                    in_sync: resync.in_sync >> replica & 1 != 0,
                    whole: there.active && there.clean >> resync.region & 1 != 0,
                    suspect: resync.suspect >> replica & 1 != 0,
                    in_doubt: resync.in_doubt >> replica & 1 != 0,
                }
            })
        });
        let views: [View<'_>; VIEWS_MAX] =
            std::array::from_fn(|i| views[i].or(views[0]).expect("a resync has members"));
        let mut planned = plan(&views[..n], terms).expect("a resync has an in-sync member");
        // The plan is indexed by view. Translate its indexes to the numbers of replicas.
        let (mut install, mut repairs) = ([None; VIEWS_MAX], 0);
        for (i, (&replica, blocks)) in views_at[..n].iter().zip(planned.install).enumerate() {
            install[usize::from(replica)] = blocks;
            repairs |= (planned.repairs >> i & 1) << replica;
        }
        (planned.install, planned.repairs) = (install, repairs);
        for source in &mut planned.source {
            *source = match *source {
                Source::None | Source::Given => *source,
                Source::Good(i) => Source::Good(views_at[usize::from(i)]),
                Source::Raw(i) => Source::Raw(views_at[usize::from(i)]),
            };
        }
        resync.plans.push(planned);
    }
}

impl Mirror {
    pub(super) fn plan_region(&mut self, resync_id: ResyncId, out: &mut Vec<Effect>) {
        let chunk_no = self.resyncs[resync_id].chunk;
        if self.survey_beneath(resync_id, out) {
            return;
        }
        self.defer_removed(resync_id);
        self.defer_leftovers(resync_id);
        let has_torn_copies = self.may_have_torn_copies(chunk_no);
        let resync = &mut self.resyncs[resync_id];
        let (epoch, history) = (resync.epoch, &self.config.history);
        let is_upper = epoch != Version::ZERO;
        let may_undo = !is_upper || planted::on(Bug::GivenUpUndoneEarly);
        if (resync.given_up == 0 || !may_undo)
            && agree(resync.digests.iter().flatten().map(|digest| &**digest), is_upper)
        {
            return self.compare_bytes(resync_id, out);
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
                && resync.suspect & resync.in_sync == 0
                && resync.in_doubt & resync.in_sync == resync.in_sync,
            given_up: resync.given_up != 0,
        };
        plan_extents(resync, &self.chunks[chunk_no], terms);
        if self.give_up_rotten(resync_id) || self.may_be_readable(resync_id, terms.adopt) {
            return self.give_up(resync_id);
        }
        let resync = &mut self.resyncs[resync_id];
        let lost = std::array::from_fn(|extent_no| resync.plans[extent_no].given_up());
        let before = std::mem::replace(&mut resync.lost, lost);
        if resync.passes < PASSES_MAX && lost.iter().zip(before).any(|(now, before)| now & !before != 0) {
            // A read error may be transient. A block is lost only if a second read also fails.
            resync.verify = true;
            return self.begin_digests(resync_id, out);
        }
        if self.replace_on_forks(resync_id, out) {
            return;
        }
        let resync = &self.resyncs[resync_id];
        // Without the mark a store forgets the zeros of epoch zero, and outdated stripes would show.
        let hides_stripes = may_undo
            && resync.given_up & resync.in_sync != 0
            && self.stripes_beneath((chunk_no, resync.region)).is_some();
        let unknown = hides_stripes
            || resync.plans.iter().any(|plan| plan.unknown != 0) && !planted::on(Bug::UnknownIsHole);
        let untold = resync.members & !resync.given_up;
        if unknown && untold != 0 {
            // The mark has to exist before anything is copied. Without it, unknown blocks would read as
            // zeros.
            return self.give_up_region(resync_id, untold, false, out);
        }
        let resync = &mut self.resyncs[resync_id];
        if resync
            .plans
            .iter()
            .all(|plan| plan.install.iter().all(Option::is_none))
        {
            if resync.given_up != 0 && !unknown && may_undo {
                resync.undo = true;
                return self.flush_members(resync_id, out);
            }
            let mut extents = resync.digests.iter().flatten().flat_map(|digest| digest.iter());
            resync.is_flawed |= extents.any(|extent| extent.bad & extent.image.valid != 0);
            return self.compare_bytes(resync_id, out);
        }
        if resync.passes >= PASSES_MAX {
            return self.postpone(resync_id);
        }
        self.carry_out_plans(resync_id, out);
    }

    /// Starts the changes that the resync has planned.
    pub(super) fn carry_out_plans(&mut self, resync_id: ResyncId, out: &mut Vec<Effect>) {
        let resync = &mut self.resyncs[resync_id];
        if !resync.take_memory() {
            return self.postpone(resync_id);
        }
        resync.stage = Stage::Copying;
        let differs = |plan: &Plan| {
            let changed =
                |replica| plan.install[usize::from(replica)].is_some() && plan.repairs >> replica & 1 == 0;
            replicas_in(resync.in_sync).any(changed)
        };
        if resync.plans.iter().any(differs) {
            // Block reads of the region and freeze the stable version until the replicas are equal. If this owner dies
            // now, only one replica may have the result, and only its dirty mark reveals that.
            let (chunk_no, region) = (resync.chunk, resync.region);
            self.unsettle(chunk_no, region);
        }
        self.resyncs[resync_id].next_extent = 0;
        self.copy_extents(resync_id, out);
    }

    /// Marks the region's unknown blocks as lost on `members`. With `undo`, removes the mark because none is unknown
    /// any more.
    pub(super) fn give_up_region(
        &mut self,
        resync_id: ResyncId,
        members: u8,
        undo: bool,
        out: &mut Vec<Effect>,
    ) {
        let resync = &mut self.resyncs[resync_id];
        resync.stage = Stage::GivingUp;
        let (chunk_no, region) = (resync.chunk, resync.region);
        for replica in replicas_in(members) {
            let request = Request::GiveUp {
                chunk: self.chunk_ref(chunk_no, replica),
                region,
                undo,
            };
            self.send_step(resync_id, Step::GiveUp { replica }, replica, request, out);
        }
    }
}
