//! A model of the summary (`dataplane/src/mirror/resync/summary.rs`): one region on a source and on a rebuilding replica.
//!
//! From each way in which the two can differ, it plays every order of the question, the two answers, the judgement, a guest's write
//! and a repair. A region that the judgement skips must end with equal bytes. The region has one extent of two blocks in each of
//! two epochs, and all data has the same checksum.

#[derive(Clone, Copy, Debug, PartialEq)]
enum Bug {
    /// The rebuilding replica gets writes to regions that it does not have yet.
    WritesReachBoth,
    IgnoresWrite,
    DuringWrite,
    IgnoresResync,
    SkipsCheck,
    SkipsRotten,
    HidesDoubt,
    HidesGivenUp,
    WithoutVersions,
    OfEpochZero,
    OfSourceOnly,
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct Replica {
    /// For each epoch the version of the record, or zero without one, and the bytes of its blocks.
    versions: [u8; 2],
    bytes: [[u8; 2]; 2],
    is_in_doubt: bool,
    is_given_up: bool,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Step {
    Ask,
    Answer(usize),
    Judge,
    Write,
    Land(usize),
    Lock,
    Repair,
}

#[derive(Clone, Debug, Default)]
struct Model {
    bug: Option<Bug>,
    done: Vec<Step>,
    /// The source, and the rebuilding replica.
    replicas: [Replica; 2],
    /// What the owner knows of the region.
    needs_check: bool,
    is_rotten: bool,
    is_untouched: bool,
    is_clean: bool,
    /// The replicas that the write, and the repair, have not reached yet.
    writing: [bool; 2],
    repairing: [bool; 2],
    /// A hash, or `None` from a replica that is unsure.
    answers: [Option<[u8; 2]>; 2],
}

impl Model {
    fn has(&self, bug: Bug) -> bool {
        self.bug == Some(bug)
    }

    fn allows(&self, step: Step) -> bool {
        let did = |step| self.done.contains(&step);
        !did(step)
            && match step {
                Step::Ask => true,
                Step::Answer(_) => did(Step::Ask),
                Step::Judge => did(Step::Answer(0)) && did(Step::Answer(1)),
                Step::Write | Step::Lock => self.writing == [false; 2] && !self.repairing[0],
                Step::Land(n) => self.writing[n],
                Step::Repair => self.repairing[0],
            }
    }

    fn take(&mut self, step: Step) {
        self.done.push(step);
        match step {
            Step::Ask => {
                self.is_untouched =
                    !self.repairing[0] && (self.writing == [false; 2] || self.has(Bug::DuringWrite))
            }
            Step::Answer(n) => {
                let replica = self.replicas[n];
                let mut hash = replica.versions.map(|version| {
                    if self.has(Bug::WithoutVersions) {
                        version.min(1)
                    } else {
                        version
                    }
                });
                hash[1] *= u8::from(!self.has(Bug::OfEpochZero));
                let is_unsure = replica.is_in_doubt && !self.has(Bug::HidesDoubt)
                    || replica.is_given_up && !self.has(Bug::HidesGivenUp);
                self.answers[n] = (!is_unsure).then_some(hash);
            }
            Step::Judge => {
                let [source, own] = self.answers;
                let is_equal = source.is_some() && source == own
                    || source == Some([0; 2]) && self.has(Bug::OfSourceOnly);
                let needs_resync = self.needs_check && !self.has(Bug::SkipsCheck)
                    || self.is_rotten && !self.has(Bug::SkipsRotten);
                self.is_clean = is_equal && self.is_untouched && !needs_resync;
            }
            Step::Write => {
                self.writing = [true, self.is_clean || self.has(Bug::WritesReachBoth)];
                self.is_untouched &= self.has(Bug::IgnoresWrite);
            }
            Step::Land(n) => {
                (
                    self.replicas[n].versions[0],
                    self.replicas[n].bytes[0][1],
                    self.writing[n],
                ) = (9, 9, false)
            }
            // A repair leaves out a replica that is not clean, if operations wait for it.
            Step::Lock => {
                self.repairing = [true, self.is_clean];
                self.is_untouched &= self.has(Bug::IgnoresResync);
            }
            Step::Repair => {
                for n in (0..2).filter(|&n| std::mem::take(&mut self.repairing[n])) {
                    (self.replicas[n].versions[1], self.replicas[n].bytes[1][1]) = (8, 8);
                }
            }
        }
    }

    /// Plays every order. Returns in how many the region is skipped, or one in which that is wrong.
    fn explore(&self) -> Result<u32, Box<Model>> {
        use Step::*;
        let steps = [
            Ask,
            Answer(0),
            Answer(1),
            Judge,
            Write,
            Land(0),
            Land(1),
            Lock,
            Repair,
        ];
        let mut skipped = None;
        for step in steps.into_iter().filter(|&step| self.allows(step)) {
            let mut next = self.clone();
            next.take(step);
            *skipped.get_or_insert(0) += next.explore()?;
        }
        let [source, own] = self.replicas.map(|replica| (replica.bytes, replica.is_given_up));
        match skipped {
            None if self.is_clean && source != own => Err(self.clone().into()),
            _ => Ok(skipped.unwrap_or(self.is_clean.into())),
        }
    }
}

/// For each start, the orders in which the region is skipped. In the first start the replicas are equal.
fn check(bug: Option<Bug>) -> Result<Vec<u32>, Box<Model>> {
    let starts: [fn(&mut Model); 8] = [
        |_| {},
        // A write was missed, in either epoch, or a discard.
        |model| (model.replicas[0].versions[0], model.replicas[0].bytes[0][0]) = (2, 2),
        |model| (model.replicas[0].versions[1], model.replicas[0].bytes[1][0]) = (2, 2),
        |model| model.replicas[0] = Replica::default(),
        // The records are equal, and the content is not.
        |model| (model.replicas[1].is_in_doubt, model.replicas[1].bytes[0][0]) = (true, 2),
        |model| (model.needs_check, model.replicas[0].bytes[0][0]) = (true, 2),
        |model| (model.is_rotten, model.replicas[1].bytes[0][0]) = (true, 2),
        |model| model.replicas[0].is_given_up = true,
    ];
    let play = |start: fn(&mut Model)| {
        let replica = Replica {
            versions: [1; 2],
            bytes: [[1; 2]; 2],
            ..Replica::default()
        };
        let mut model = Model {
            bug,
            replicas: [replica; 2],
            ..Model::default()
        };
        start(&mut model);
        model.explore()
    };
    starts.into_iter().map(play).collect()
}

#[test]
fn a_summary_skips_only_equal_regions() {
    let skipped = check(None).unwrap();
    assert!(skipped[0] > 0, "{skipped:?}");
}

#[test]
fn each_exception_is_needed() {
    use Bug::*;
    let bugs = [
        WritesReachBoth,
        IgnoresWrite,
        DuringWrite,
        IgnoresResync,
        SkipsCheck,
        SkipsRotten,
        HidesDoubt,
        HidesGivenUp,
        WithoutVersions,
        OfEpochZero,
        OfSourceOnly,
    ];
    for bug in bugs {
        assert!(check(Some(bug)).is_err(), "{bug:?}");
    }
}
