//! Tests of whole clusters in one process, over TCP on the loopback interface: with lost leaders, a cut network and
//! lost stores.
//!
//! The tests wait for conditions, not for fixed times. Their limits are so long that only a hang reaches them.

mod addresses;
mod failing;
mod joining;
mod lagging;
mod removal;
mod restored;
mod upgrade;

use std::cell::Cell;
use std::collections::BTreeSet;
use std::net::TcpListener;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tempfile::TempDir;
use unibody_dataplane::boot_time::BootTime;
use unibody_dataplane::ids::DiskUuid;

use unibody_state::fixtures::{self, attach};
use unibody_state::{Applied, Command, FORMAT, NodeId, Refused, State};

use crate::fixtures::{LIMIT, free_address, raft_options, wait_for, wait_until};
use crate::raft::lease::LEASE;
use crate::raft::store::{FILE, Part, StoreError};
use crate::raft::{Cluster, ClusterError, Gate, Options, ProposeError, Start, Status, Timing};

const TIMING: Timing = Timing {
    heartbeat: Duration::from_millis(100),
    election: (Duration::from_millis(500), Duration::from_millis(1000)),
    dead_after: Duration::from_secs(3),
    propose: Duration::from_secs(40),
    snapshot_every: 50,
    keep_entries: 10,
};

thread_local! {
    /// The delay of each message of this thread's calls, in each direction.
    static DELAY: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// The links that are cut, as (from, to).
#[derive(Clone, Default)]
struct Cuts(Arc<Mutex<BTreeSet<(NodeId, NodeId)>>>);

impl Cuts {
    fn gate(&self) -> Gate {
        let cuts = self.clone();
        Arc::new(move |from, to| {
            std::thread::sleep(DELAY.get());
            !cuts.0.lock().unwrap().contains(&(from, to))
        })
    }

    fn cut(&self, from: NodeId, to: NodeId) {
        self.0.lock().unwrap().insert((from, to));
    }

    fn heal(&self) {
        self.0.lock().unwrap().clear();
    }
}

/// What is wrong with the disk of a member.
#[derive(Default)]
struct Faults {
    /// Delay of each write of its log, milliseconds.
    slow: AtomicU64,
    /// The number of its writes.
    writes: AtomicU64,
    /// No write ends.
    hangs: AtomicBool,
    /// Each write of its log fails.
    full: AtomicBool,
    /// Each write of a snapshot fails.
    snapshots_fail: AtomicBool,
}

pub(crate) struct Member {
    dir: TempDir,
    pub(crate) options: Options,
    pub(crate) cluster: Option<Cluster>,
    faults: Arc<Faults>,
}

impl Member {
    fn new(name: &str) -> Self {
        let (dir, faults) = (tempfile::tempdir().unwrap(), Arc::new(Faults::default()));
        let (disk, keyring) = (Arc::clone(&faults), crate::fixtures::keyring('1'));
        let options = Options {
            memory: 1 << 30,
            witness: false,
            timing: TIMING,
            pace: Some(Arc::new(move |part| {
                std::thread::sleep(Duration::from_millis(disk.slow.load(Ordering::Relaxed)));
                disk.writes.fetch_add(1, Ordering::Relaxed);
                while disk.hangs.load(Ordering::Relaxed) {
                    std::thread::sleep(Duration::from_millis(10));
                }
                let fails = part == Part::Snapshot && disk.snapshots_fail.load(Ordering::Relaxed);
                match fails || disk.full.load(Ordering::Relaxed) {
                    true => Err(std::io::ErrorKind::StorageFull.into()),
                    false => Ok(()),
                }
            })),
            ..raft_options(dir.path().join("state"), name, Vec::new(), keyring)
        };
        Member {
            dir,
            options,
            cluster: None,
            faults,
        }
    }

    /// Runs the node as a new process would: with another incarnation, and at the same address as before, if it had
    /// one.
    fn start(&mut self, start: &Start) {
        let address = self
            .options
            .addresses
            .first()
            .cloned()
            .unwrap_or_else(free_address);
        // The node that was dropped before may still be listening, and may not have released its file yet.
        let listener = wait_for("the address is free", || TcpListener::bind(&address).ok());
        self.options.addresses = vec![listener.local_addr().unwrap().to_string()];
        self.options.incarnation = crate::raft::random();
        let cluster = wait_for("the file is free", || {
            match Cluster::start(self.options.clone(), start) {
                Err(ClusterError::Store(StoreError::InUse(_))) => None,
                started => Some(started.unwrap()),
            }
        });
        cluster.listen(listener).unwrap();
        self.cluster = Some(cluster);
    }

    fn up(&self) -> &Cluster {
        self.cluster.as_ref().expect("the node is running")
    }

    fn status(&self) -> Status {
        self.up().status()
    }

    fn try_propose(&self, command: &Command) -> Result<Applied, ProposeError> {
        self.up().propose(self.up().request(), command)
    }

    fn id(&self) -> NodeId {
        self.up().identity().node
    }

    fn state(&self) -> Arc<State> {
        self.up().view().state.clone()
    }
}

/// Starts a cluster of `count` nodes. All are members when this returns.
pub(crate) fn cluster(count: usize) -> Vec<Member> {
    cluster_with(FORMAT, count, &Cuts::default())
}

/// [`cluster`], with programs whose newest format is `format`, and with links that can be cut.
fn cluster_with(format: u32, count: usize, cuts: &Cuts) -> Vec<Member> {
    let mut members = Vec::new();
    for number in 0..count {
        let mut member = Member::new(&format!("n{number}"));
        member.options.gate = Some(cuts.gate());
        member.options.knows = format;
        let start = match members.last() {
            None => Start::Init,
            // The node there need not be the leader. The first address does not answer.
            Some(door) => Start::Join(vec!["127.0.0.1:1".into(), address(door)]),
        };
        member.start(&start);
        member.up().wait_member(LIMIT).unwrap();
        members.push(member);
    }
    let wanted = [0, 1, 1, 3, 3, 5, 5][count];
    wait_until("all voters", || {
        members.iter().all(|member| {
            let status = member.status();
            status.voters.len() == wanted
                && status.learners.len() == count - wanted
                && status.leader.is_some()
                && !status.changing
        })
    });
    members
}

fn address(member: &Member) -> String {
    member.options.addresses[0].clone()
}

/// Prints the status of each running member when a test fails.
struct PrintOnFailure<'a>(&'a [Member]);

impl Drop for PrintOnFailure<'_> {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let running = self.0.iter().filter_map(|member| member.cluster.as_ref());
            running.for_each(|cluster| eprintln!("{:?}", cluster.status()));
        }
    }
}

fn leader(members: &[Member]) -> usize {
    let _print = PrintOnFailure(members);
    wait_for("a leader that a majority follows", || {
        let running = members.iter().filter(|member| member.cluster.is_some());
        members.iter().position(|member| {
            let led = running.clone().filter(|other| {
                let status = other.status();
                status.leader == Some(member.id()) && status.term == member.status().term
            });
            member.cluster.is_some() && member.up().is_leader() && led.count() * 2 > members.len()
        })
    })
}

fn add_disk(member: &Member, number: u128) -> Command {
    fixtures::add_disk(DiskUuid(number), member.id(), "")
}

fn propose(member: &Member, command: &Command) -> Applied {
    member.try_propose(command).unwrap()
}

/// Starts a node again, and waits until all running nodes know its new process.
fn resume(members: &mut [Member], number: usize) {
    members[number].start(&Start::Resume(vec![]));
    let _print = PrintOnFailure(members);
    let (id, incarnation) = (members[number].id(), members[number].options.incarnation);
    let known = |member: &Member| member.state().nodes.get(&id).map(|node| node.incarnation);
    wait_until("the new process is known", || {
        let mut running = members.iter().filter(|member| member.cluster.is_some());
        running.all(|member| known(member) == Some(incarnation))
    });
}

/// Waits until all running members have the same state, and checks its consistency.
fn wait_equal(members: &[Member]) {
    let _print = PrintOnFailure(members);
    let running = || members.iter().filter(|member| member.cluster.is_some());
    let index = running().map(|member| member.status().last).max().unwrap();
    wait_until("all have applied everything", || {
        running().all(|member| member.up().view().applied >= index)
    });
    wait_until("all agree", || {
        let states: Vec<_> = running().map(|member| member.up().view()).collect();
        states
            .windows(2)
            .all(|pair| pair[0].applied != pair[1].applied || pair[0].state == pair[1].state)
            && states.windows(2).all(|pair| pair[0].applied == pair[1].applied)
    });
    running().for_each(|member| assert_eq!(member.state().check(), Ok(())));
}

fn volume(name: &str, disks: &[u128]) -> Command {
    fixtures::create_volume(name, vec![disks.iter().map(|&disk| DiskUuid(disk)).collect()])
}

/// Gives each member a disk, and creates a volume `v`. Returns the leader and a follower.
fn with_volume(members: &[Member]) -> (&Member, &Member) {
    for (number, member) in (1..).zip(members) {
        propose(member, &add_disk(member, number));
    }
    propose(&members[0], &volume("v", &[1, 2]));
    wait_equal(members);
    let leading = leader(members);
    (&members[leading], &members[(leading + 1) % members.len()])
}

#[test]
fn every_node_can_propose_and_a_lost_leader_is_replaced() {
    let mut members = cluster(3);
    for (number, member) in (1..).zip(&members) {
        assert_eq!(propose(member, &add_disk(member, number)), Applied::Done);
        assert!(
            member.state().usable(DiskUuid(number)).is_some(),
            "the proposing node sees the effect"
        );
    }
    let refused = members[1].try_propose(&volume("v", &[1, 9]));
    assert!(matches!(
        refused,
        Err(ProposeError::Refused(Refused::Placement { chunk: 0, .. }))
    ));
    wait_equal(&members);
    let lost = leader(&members);
    members[lost].cluster = None;
    let other = (lost + 1) % 3;
    propose(&members[other], &volume("v", &[1, 2]));
    // Start the node at a new address, which the others do not know.
    members[lost].options.addresses.clear();
    resume(&mut members, lost);
    let _print = PrintOnFailure(&members);
    wait_equal(&members);
    assert!(members[lost].state().volumes.contains_key("v"));
    let confirmed = members[other].up().confirmed().unwrap();
    assert!(confirmed.state.volumes.contains_key("v"));
}

#[test]
fn a_leader_that_is_cut_off_commits_nothing_until_it_is_back() {
    let cuts = Cuts::default();
    let members = cluster_with(FORMAT, 3, &cuts);
    let old = leader(&members);
    let others: Vec<usize> = (0..3).filter(|index| *index != old).collect();
    for &other in &others {
        cuts.cut(members[old].id(), members[other].id());
        cuts.cut(members[other].id(), members[old].id());
    }
    let request = members[old].up().request();
    let command = add_disk(&members[old], 50);
    std::thread::scope(|scope| {
        // The proposal waits until the network works again. Then the change is made once.
        let pending = scope.spawn(|| members[old].up().propose(request, &command));
        let connected = &members[others[0]];
        let made = connected.try_propose(&add_disk(connected, 51));
        let all: Vec<_> = members.iter().map(|member| member.status()).collect();
        assert_eq!(made, Ok(Applied::Done), "{all:#?}");
        assert!(members[old].state().usable(DiskUuid(50)).is_none());
        assert!(members[old].state().usable(DiskUuid(51)).is_none());
        cuts.heal();
        assert_eq!(pending.join().unwrap(), Ok(Applied::Done));
    });
    wait_equal(&members);
    assert_eq!(members[0].state().disks.len(), 2);
}

#[test]
fn a_lost_reply_does_not_make_a_change_twice() {
    let cuts = Cuts::default();
    let members = cluster_with(FORMAT, 3, &cuts);
    let (leading, asking) = with_volume(&members);
    let attach = attach("v", asking.id(), 0);
    let request = asking.up().request();
    cuts.cut(leading.id(), asking.id());
    std::thread::scope(|scope| {
        let pending = scope.spawn(|| asking.up().propose(request, &attach));
        wait_until("the change is made, or another node leads", || {
            members
                .iter()
                .any(|member| member.state().volumes["v"].generation == 1)
                || !leading.up().is_leader()
        });
        cuts.heal();
        let answer = pending.join().unwrap().unwrap();
        let Applied::Volume(config) = answer else {
            panic!("{answer:?}")
        };
        assert_eq!(config.generation.0, 1);
    });
    // The same request again, from another node, much later.
    let repeated = leading.up().propose(request, &attach).unwrap();
    assert!(matches!(repeated, Applied::Volume(config) if config.generation.0 == 1));
    // A new request for the same change is refused: the state has changed.
    let other = leading.try_propose(&attach);
    assert_eq!(
        other,
        Err(ProposeError::Refused(Refused::Overtaken { name: "v".into() }))
    );
    wait_equal(&members);
}

#[test]
fn restarted_and_new_nodes_start_from_snapshots() {
    let mut members = cluster(3);
    for number in 0..120 {
        let member = &members[number as usize % 3];
        propose(member, &add_disk(member, number % 40 + 1));
    }
    wait_until("snapshots", || {
        members.iter().all(|member| member.status().snapshot >= 90)
    });
    wait_equal(&members);
    let before = members[0].state();
    // Restart all nodes at once, as after a power loss.
    members.iter_mut().for_each(|member| member.cluster = None);
    members
        .iter_mut()
        .for_each(|member| member.start(&Start::Resume(vec![])));
    let disks = |member: &Member| member.state().disks.clone();
    for member in &members {
        assert!(
            !disks(member).is_empty(),
            "a restarted node has a state before it hears from another node"
        );
    }
    leader(&members);
    wait_until("every node has the whole state again", || {
        members.iter().all(|member| disks(member) == before.disks)
    });
    let mut late = Member::new("late");
    late.start(&Start::Join(members[2].options.addresses.clone()));
    late.up().wait_member(LIMIT).unwrap();
    members.push(late);
    wait_equal(&members);
    assert!(
        members[3].status().snapshot >= 90,
        "the new node got a snapshot, because the first entries are gone"
    );
    assert_eq!(disks(&members[3]), before.disks);
}

/// The new process does not know what the previous one granted, took and committed in its term.
#[test]
fn a_restarted_leader_does_not_continue_in_its_old_term() {
    let mut members = cluster(1);
    let before = members[0].status().term;
    members[0].cluster = None;
    members[0].start(&Start::Resume(vec![]));
    assert_eq!(leader(&members), 0);
    assert!(members[0].status().term > before);
    propose(&members[0], &add_disk(&members[0], 1));
}

/// A proposal of an earlier process arrives after that of its successor.
#[test]
fn a_late_proposal_of_an_earlier_process_is_corrected() {
    let members = cluster(3);
    let incarnation = members[1].options.incarnation;
    let late = Command::NodeUp {
        node: members[1].id(),
        addresses: members[1].options.addresses.clone(),
        memory: members[1].options.memory,
        incarnation: incarnation ^ 1,
    };
    propose(&members[2], &late);
    wait_until("the running process corrects the record", || {
        let state = members[2].state();
        state.nodes[&members[1].id()].incarnation == incarnation
    });
    members[1].up().renew_lease().unwrap();
}

/// The log of a follower, and later of the leader, is on a disk that takes longer for each write than the election
/// timeout.
#[test]
fn a_slow_log_disk_does_not_stop_the_cluster() {
    let members = cluster(3);
    let leader_index = leader(&members);
    let mut number = 0;
    for slow in [(leader_index + 1) % 3, leader_index] {
        members[slow].faults.slow.store(1_500, Ordering::Relaxed);
        for _ in 0..8 {
            number += 1;
            let other = &members[(leader_index + 2) % 3];
            propose(other, &add_disk(other, number));
        }
        members[slow].faults.slow.store(0, Ordering::Relaxed);
        wait_equal(&members);
        assert_eq!(members[slow].state().disks.len() as u128, number);
    }
}

/// Each slow write takes longer than the longest election timeout. The survivor with the longer log has to win.
#[test]
fn a_leader_is_elected_although_votes_take_long_to_save() {
    let elect = |delays: [u64; 2]| {
        let cuts = Cuts::default();
        let mut members = cluster_with(FORMAT, 3, &cuts);
        let first = leader(&members);
        let [ahead, behind] = [1, 2].map(|step| (first + step) % 3);
        cuts.cut(members[first].id(), members[behind].id());
        propose(&members[first], &add_disk(&members[first], 1));
        for (survivor, delay) in [ahead, behind].into_iter().zip(delays) {
            members[survivor].faults.slow.store(delay, Ordering::Relaxed);
        }
        members[first].cluster = None;
        leader(&members);
        let _print = PrintOnFailure(&members);
        wait_for("a change is committed", || {
            members[behind].try_propose(&add_disk(&members[behind], 2)).ok()
        });
        wait_until("the slow disks are reported", || {
            let survivors = [ahead, behind].into_iter().zip(delays);
            let mut slow = survivors.filter(|(_, delay)| *delay > 0);
            slow.all(|(n, _)| {
                members[n].try_propose(&add_disk(&members[n], 3 + n as u128)).ok();
                members[n].up().notices().concat().contains("faster disk")
            })
        });
    };
    std::thread::scope(|scope| {
        for delays in [[1_100, 1_100], [0, 1_100], [1_100, 0]] {
            scope.spawn(move || elect(delays));
        }
    });
}

/// The leader has won its term although a voter had already given it its vote for the next one.
#[test]
fn a_vote_for_the_leaders_next_term_does_not_leave_the_cluster_without_a_leader() {
    let cuts = Cuts::default();
    let members = cluster_with(FORMAT, 3, &cuts);
    let first = leader(&members);
    let (winner, voter) = (&members[first], &members[(first + 1) % 3]);
    wait_equal(&members);
    let (raft, term) = (&voter.up().core.raft, winner.status().term);
    // This lasts until it has saved a vote.
    raft.runtime_config().elect(false);
    cuts.cut(winner.id(), voter.id());
    let last = crate::raft::log_id(term + 1, winner.id(), 0);
    let early = openraft::raft::VoteRequest::new(openraft::Vote::new(term + 1, winner.id()), Some(last));
    // It grants no vote soon after a heartbeat.
    wait_until("the vote is granted", || {
        let response = voter.up().runtime().block_on(raft.vote(early.clone()));
        response.unwrap().vote_granted
    });
    cuts.heal();
    wait_until("a later term has a leader", || {
        let all = || members.iter().map(Member::status);
        all().all(|status| status.term > term && status.leader.is_some())
    });
    propose(voter, &add_disk(voter, 1));
}

#[test]
fn five_voters_tolerate_the_loss_of_two() {
    let mut members = cluster(5);
    propose(&members[4], &add_disk(&members[4], 1));
    for _ in 0..2 {
        let lost = leader(&members);
        members[lost].cluster = None;
    }
    let survivor = members.iter().find(|member| member.cluster.is_some()).unwrap();
    propose(survivor, &add_disk(survivor, 2));
    assert_eq!(survivor.state().disks.len(), 2);
    for member in members.iter_mut().filter(|member| member.cluster.is_none()) {
        member.start(&Start::Resume(vec![]));
    }
    wait_equal(&members);
    assert_eq!(members[0].state().disks.len(), 2);
}

#[test]
fn volumes_are_taken_from_a_node_only_after_its_lease() {
    let members = cluster(3);
    let (leading, owner) = with_volume(&members);
    propose(owner, &attach("v", owner.id(), 0));
    // The leader's answer is late, but the lease counts from the request.
    let delay = Duration::from_millis(500);
    DELAY.set(delay);
    let asked = BootTime::now();
    let lease = owner.up().renew_lease().unwrap();
    DELAY.set(Duration::ZERO);
    assert!(lease.until >= asked + LEASE && lease.until + 2 * delay <= BootTime::now() + LEASE);
    let revoke = Command::Revoke {
        name: "v".into(),
        generation: 1,
    };
    // However slowly this runs, nothing is taken before the lease is over.
    let mut early = 0;
    wait_until("the lease is over", || {
        match leading.up().propose_after_lease(owner.id(), &revoke) {
            Err(ProposeError::Leased(_)) => {
                early += 1;
                false
            }
            Ok(_) => {
                assert!(
                    BootTime::now() > lease.until,
                    "the volume was taken during the lease"
                );
                true
            }
            other => panic!("{other:?}"),
        }
    });
    assert!(early > 0, "the first attempt came after the lease");
    assert_eq!(leading.state().volumes["v"].owner, None);
    assert_eq!(
        owner.up().propose_after_lease(leading.id(), &revoke),
        Err(ProposeError::NotLeader)
    );
    // The node can get leases again, and by then knows what was taken.
    owner.up().renew_lease().unwrap();
    assert_eq!(owner.state().volumes["v"].owner, None);
}

/// A name server that does not answer blocks many threads.
#[test]
fn blocked_threads_do_not_stop_the_log() {
    let members = cluster(1);
    let hung = Arc::new(Mutex::new(()));
    let hold = hung.lock().unwrap();
    for _ in 0..16 {
        let hung = Arc::clone(&hung);
        members[0]
            .up()
            .runtime()
            .spawn_blocking(move || drop(hung.lock()));
    }
    propose(&members[0], &add_disk(&members[0], 1));
    drop(hold);
}

#[test]
fn a_store_that_cannot_be_used_is_refused_and_left_unchanged() {
    let mut member = Member::new("n");
    let dir = member.options.dir.clone();
    let start = |member: &Member, start: &Start| Cluster::start(member.options.clone(), start).err();
    let missing = start(&member, &Start::Resume(vec![]));
    assert!(matches!(
        missing,
        Some(ClusterError::Store(StoreError::Missing(_)))
    ));
    member.start(&Start::Init);
    member.up().wait_member(LIMIT).unwrap();
    let in_use = start(&member, &Start::Resume(vec![]));
    assert!(matches!(in_use, Some(ClusterError::Store(StoreError::InUse(_)))));
    member.cluster.take().unwrap().stop();
    let mut exists = start(&member, &Start::Init);
    wait_until("the file is free", || {
        exists = start(&member, &Start::Init);
        !matches!(exists, Some(ClusterError::Store(StoreError::InUse(_))))
    });
    assert!(matches!(exists, Some(ClusterError::Store(StoreError::Exists(_)))));
    let other = b"something else, for which there was a reason";
    std::fs::write(dir.join("cluster.redb"), other).unwrap();
    let foreign = start(&member, &Start::Resume(vec![]));
    assert!(
        matches!(foreign, Some(ClusterError::Store(StoreError::Database { .. }))),
        "{foreign:?}"
    );
    assert_eq!(std::fs::read(dir.join("cluster.redb")).unwrap(), other);
    assert!(member.dir.path().exists());
}
