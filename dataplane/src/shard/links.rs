//! The links of a reactor: drives the clients and servers of `wire` through the reactor's ring.
//!
//! The control threads supply connections, and replace a connection when it ends.
//!
//! Deliberately absent: connecting and accepting (control threads), knowledge of addresses.

mod link;

use std::collections::VecDeque;
use std::os::fd::OwnedFd;

use crate::ids::{DiskIndex, DiskUuid, NodeId, VolumeIndex};
use crate::messages::{DiskUp, Event};
use crate::reactor;
use crate::replica::{Reply, Request, Status};
use crate::status::LinkStatus;
use crate::wire::client::{self, Client};
use crate::wire::handshake::Peer;
use crate::wire::lane::{LANES_MAX, Lane};
use crate::wire::server::{Job, Offer, Server};

use super::Shard;
use super::address::{Address, To};
use super::directory::Route;
use super::mailboxes::Mailboxes;
use link::{Became, End, Link, RECEIVED};

/// Most links of one reactor: enough for all lanes to and from 512 nodes like its own.
pub(super) const LINKS_MAX: usize = 1024 * LANES_MAX as usize;

/// All links of a reactor. A link keeps its number until it ends; then the number is used again.
pub(super) struct Links {
    all: Vec<Option<Box<Link>>>,
    /// Effects of clients that concern volumes, with the link.
    news: VecDeque<(u16, client::Effect)>,
    // Scratch vectors, kept to avoid allocations.
    effects: Vec<client::Effect>,
    jobs: Vec<Job>,
}

impl Links {
    pub(super) fn new() -> Self {
        Links {
            all: Vec::new(),
            news: VecDeque::with_capacity(64),
            effects: Vec::with_capacity(1024),
            jobs: Vec::with_capacity(1024),
        }
    }

    /// A link, to change it. It is polled in this turn.
    fn get(&mut self, link: u16) -> Option<&mut Link> {
        let link = self.all.get_mut(usize::from(link))?.as_deref_mut()?;
        link.settled = false;
        Some(link)
    }

    fn find(&self, node: NodeId, lane: Lane, asks: bool) -> Option<u16> {
        let at = self.all.iter().position(|link| {
            link.as_ref().is_some_and(|link| {
                link.node == node && link.lane == lane && matches!(link.end, End::Client(_)) == asks
            })
        })?;
        Some(at as u16)
    }

    /// Adds a link. Returns `None` if there are already [`LINKS_MAX`].
    fn add(&mut self, node: NodeId, lane: Lane, end: End, now: u64) -> Option<u16> {
        let link = Link {
            node,
            lane,
            end,
            socket: None,
            uses: 0,
            next: None,
            incarnation: None,
            since: now,
            lost: true,
            leaving: false,
            settled: false,
            reason: None,
            pending_us: 0,
        };
        let at = match self.all.iter().position(Option::is_none) {
            Some(at) => at,
            None if self.all.len() < LINKS_MAX => {
                self.all.push(None);
                self.all.len() - 1
            }
            None => return None,
        };
        self.all[at] = Some(Box::new(link));
        Some(at as u16)
    }

    /// The route to the remote disk with this uuid, if it is reachable.
    pub(super) fn reach(&self, uuid: DiskUuid) -> Option<Route> {
        self.all.iter().enumerate().find_map(|(link, there)| {
            let there = there.as_ref()?;
            let End::Client(client) = &there.end else {
                return None;
            };
            // The disks of a lane count only after its welcome.
            if there.lane.number >= client.lanes() {
                return None;
            }
            let (notice, stay) = client.disks().find(|(notice, _)| notice.uuid == uuid)?;
            Some(Route::Far {
                link: link as u16,
                disk: notice.disk,
                stay,
            })
        })
    }

    /// Whether every event that the links wait for will arrive as a ring completion. Call this after
    /// [`Shard::poll_links`].
    pub(super) fn may_sleep(&self) -> bool {
        self.news.is_empty() && self.all.iter().flatten().all(|link| link.settled)
    }

    /// Whether client effects are queued for `carry`.
    pub(super) fn has_news(&self) -> bool {
        !self.news.is_empty()
    }

    /// Whether any link has a connection, and so may have I/O in flight.
    fn busy(&self) -> bool {
        self.all.iter().flatten().any(|link| link.socket.is_some())
    }

    /// Adds `time` for each request that a link is waiting for.
    pub(super) fn sample(&mut self, time: u64) {
        for link in self.all.iter_mut().flatten() {
            let pending = match &link.end {
                End::Client(client) => client.pending(),
                End::Server(server) => server.at_disks(),
            };
            link.pending_us += time * pending as u64;
        }
    }

    pub(super) fn status(&self) -> Vec<LinkStatus> {
        let status = |link: &Link| {
            let (asks, pending, counts) = match &link.end {
                End::Client(client) => (true, client.pending(), client.counts()),
                End::Server(server) => (false, 0, server.counts()),
            };
            LinkStatus {
                node: link.node,
                lane: link.lane,
                asks,
                connected: link.socket.is_some(),
                pending,
                pending_us: link.pending_us,
                counts,
            }
        };
        self.all.iter().flatten().map(|link| status(link)).collect()
    }
}

impl Shard {
    /// Makes a link by which this reactor reaches disks of a node, unless it has that lane.
    pub(super) fn add_client(&mut self, node: NodeId, number: u16) -> std::io::Result<()> {
        let reactor = self.number as u16;
        let lane = Lane { reactor, number };
        if let Some(at) = self.links.find(node, lane, true) {
            // A link that was being removed is kept. If it still has a connection, it dials when that has ended.
            let link = self.links.get(at).expect("the link was just found");
            if !std::mem::take(&mut link.leaving) || link.socket.is_some() {
                return Ok(());
            }
        } else {
            let end = End::Client(Box::new(Client::new()?));
            self.links
                .add(node, lane, end, self.clock.now())
                .ok_or_else(|| std::io::Error::other("this reactor has as many links as it can have"))?;
        }
        self.tell(Event::Dial {
            node,
            lane,
            reason: String::new(),
        });
        Ok(())
    }

    /// Adds and removes links to a node, which has said on its lane 0, the link `first`, how many it has.
    #[cold]
    fn follow_lanes(&mut self, first: u16, node: NodeId, lanes: u16) {
        let reactor = self.number as u16;
        for number in lanes..LANES_MAX {
            if let Some(at) = self.links.find(node, Lane { reactor, number }, true)
                && let Some(link) = self.links.get(at)
            {
                link.leave("the node has fewer lanes now");
            }
        }
        let added = (1..lanes).try_for_each(|number| self.add_client(node, number));
        if let Err(error) = added
            && let Some(link) = self.links.get(first)
        {
            // The next welcome tries again.
            link.give_up(|| error.to_string());
        }
    }

    /// Takes over a connection that this node dialed for this reactor.
    pub(super) fn dialed(&mut self, fd: OwnedFd, peer: Peer, lane: Lane) {
        if let Some(at) = self.links.find(peer.node, lane, true)
            && self.links.get(at).is_some_and(|link| !link.leaving)
        {
            self.bring(at, fd, peer);
        }
    }

    /// Takes over a connection that a reactor of another node dialed, for one of its `lanes`.
    pub(super) fn accepted(&mut self, fd: OwnedFd, peer: Peer, lane: Lane, lanes: u16) {
        let known = self.links.find(peer.node, lane, false);
        let at = known.or_else(|| {
            let end = End::Server(Box::new(Server::new().ok()?));
            self.links.add(peer.node, lane, end, self.clock.now())
        });
        let Some(at) = at else { return };
        // The number changes only when the peer runs another program. Otherwise the disks must keep their turns.
        if let Some(End::Server(server)) = self.links.get(at).map(|link| &mut link.end)
            && (known.is_none() || server.lanes() != lanes)
        {
            server.set_lanes(lanes);
            for up in self.directory.disks() {
                server.offer(up.index.0, offer(up, lane, &self.mailboxes));
            }
        }
        self.bring(at, fd, peer);
    }

    /// Replaces a link's connection. The new one starts when the current one has ended.
    fn bring(&mut self, at: u16, fd: OwnedFd, peer: Peer) {
        let link = self.links.get(at).expect("the caller passes an existing link");
        link.leaving = false;
        link.next = Some((fd, peer));
        link.give_up(|| "the peer connected anew".into());
        self.poll_link(at);
    }

    /// Ends the connections with a node. Their links go on with the next ones.
    pub(super) fn disconnect(&mut self, node: NodeId) {
        for at in 0..self.links.all.len() as u16 {
            if let Some(link) = self.links.get(at)
                && link.node == node
            {
                link.next = None;
                link.give_up(|| "the node has to prove itself anew".into());
            }
        }
    }

    /// Closes all links with a node. Its disks go down for this reactor.
    pub(super) fn forget_node(&mut self, node: NodeId) {
        for at in 0..self.links.all.len() as u16 {
            if let Some(link) = self.links.get(at)
                && link.node == node
            {
                link.leave("the node was taken out");
                self.poll_link(at);
            }
        }
    }

    /// Announces to the peers that a disk of this node can be reached, or not any more.
    pub(super) fn offer_disk(&mut self, disk: DiskIndex, up: Option<&DiskUp>) {
        for at in 0..self.links.all.len() as u16 {
            if let Some(link) = self.links.get(at)
                && let End::Server(server) = &mut link.end
            {
                let lane = link.lane;
                server.offer(disk.0, up.and_then(|up| offer(up, lane, &self.mailboxes)));
            }
        }
    }

    /// Sends a request to a remote disk. Returns false if no reply will follow.
    #[inline(never)]
    pub(super) fn send_far(
        &mut self,
        tag: u64,
        volume: VolumeIndex,
        (link, disk, stay): (u16, u16, u32),
        header: crate::replica::Header,
        request: Request,
    ) -> bool {
        let Some(Link {
            end: End::Client(client),
            ..
        }) = self.links.get(link)
        else {
            return false;
        };
        client.ask(tag, u32::from(volume.0), (disk, stay), header, request)
    }

    /// Abandons a volume's requests to a remote disk.
    pub(super) fn abandon_far(&mut self, volume: VolumeIndex, at: u16, disk: u16) {
        let mut effects = std::mem::take(&mut self.links.effects);
        if let Some(link) = self.links.get(at)
            && let End::Client(client) = &mut link.end
            && client.abandon(u32::from(volume.0), disk, &mut effects)
        {
            // A send that may never finish is reading the volume's memory, so close the connection.
            link.give_up(|| "a disk is silent in the middle of a send".into());
        }
        self.take_effects(at, &mut effects);
        self.links.effects = effects;
    }

    /// Passes the reply to a peer's request to the link's server.
    pub(super) fn answer_far(&mut self, link: u16, slot: u16, reply: Reply) {
        let mut jobs = std::mem::take(&mut self.links.jobs);
        if let Some(link) = self.links.get(link)
            && let End::Server(server) = &mut link.end
        {
            server.answered(slot, reply, &mut jobs);
        }
        self.begin_jobs(link, &mut jobs);
        self.links.jobs = jobs;
    }

    fn begin_jobs(&mut self, link: u16, jobs: &mut Vec<Job>) {
        // The records load while the earlier jobs begin.
        for job in jobs.iter().skip(1) {
            if let Request::Read { span, .. } | Request::Write { span, .. } = &job.request
                && let Some(served) = self.local_disks.store(DiskIndex(job.disk))
            {
                served.store.prefetch_hint(&span.chunk, span.extent);
            }
        }
        for job in jobs.drain(..) {
            let tag = Address {
                shard: self.number,
                to: To::Link { link, slot: job.slot },
            }
            .pack();
            // The server has just checked that the request is for this opening of the disk.
            match self.directory.disk(DiskIndex(job.disk)) {
                Some(up) => self.route(tag, (up.index, up.boot), &job.header, &job.request),
                None => self.reply(tag, Reply::Refused(Status::DiskFailed)),
            }
        }
    }

    /// Handles the completion of a send or receive.
    pub(super) fn connection_event(&mut self, event: reactor::Event) {
        let at = event.tag.owner as u16;
        let mut welcome = None;
        let (mut jobs, mut effects) = (
            std::mem::take(&mut self.links.jobs),
            std::mem::take(&mut self.links.effects),
        );
        if let Some(link) = self.links.get(at)
            && link.uses & (u32::MAX >> 1) == event.tag.index >> 1
            && let Some(socket) = &mut link.socket
        {
            let what = event.tag.index & 1;
            if what == RECEIVED {
                socket.receiving = false;
            } else {
                socket.sending = false;
            }
            let again = matches!(event.result, r if r == -libc::EINTR || r == -libc::EAGAIN);
            if socket.over.is_some() || again {
                // Ignore the result: the connection is closing, or the call is retried.
            } else if event.result <= 0 {
                let result = event.result;
                link.give_up(|| match result {
                    0 => "the peer closed the connection".into(),
                    errno => std::io::Error::from_raw_os_error(-errno).to_string(),
                });
            } else {
                let bytes = event.result as usize;
                let outcome = match (&mut link.end, what) {
                    (End::Client(client), RECEIVED) => {
                        let before = client.lanes();
                        let outcome = client.received(bytes, &mut effects);
                        if client.lanes() != before && link.lane.number == 0 {
                            welcome = Some((link.node, client.lanes()));
                        }
                        outcome
                    }
                    (End::Server(server), RECEIVED) => server.received(bytes, &mut jobs),
                    (End::Client(client), _) => {
                        client.sent(bytes, &mut effects);
                        Ok(())
                    }
                    (End::Server(server), _) => {
                        server.sent(bytes);
                        Ok(())
                    }
                };
                if let Err(error) = outcome {
                    link.give_up(|| error.to_string());
                }
            }
        }
        self.begin_jobs(at, &mut jobs);
        self.take_effects(at, &mut effects);
        (self.links.jobs, self.links.effects) = (jobs, effects);
        if let Some((node, lanes)) = welcome {
            self.follow_lanes(at, node, lanes);
        }
    }

    /// Starts the pending receives and sends of all connections.
    #[inline]
    pub(super) fn poll_links(&mut self) {
        for at in 0..self.links.all.len() {
            if self.links.all[at].as_deref().is_some_and(Link::is_due) {
                self.poll_link(at as u16);
            }
        }
    }

    fn poll_link(&mut self, at: u16) {
        let mut effects = std::mem::take(&mut self.links.effects);
        if let Some(link) = self
            .links
            .all
            .get_mut(usize::from(at))
            .and_then(Option::as_deref_mut)
        {
            let became = link.poll(at, &mut self.ring, self.clock.now(), &mut effects);
            let (node, lane, leaving) = (link.node, link.lane, link.leaving);
            let reason = link.reason.take();
            self.take_effects(at, &mut effects);
            match became {
                // The link's number is used again only when no effect names it any more.
                Became::Gone if self.links.news.is_empty() => self.links.all[usize::from(at)] = None,
                Became::Cut if !leaving => self.tell(Event::Dial {
                    node,
                    lane,
                    reason: reason.unwrap_or_default(),
                }),
                _ => {}
            }
        }
        self.links.effects = effects;
    }

    /// Takes the effects of a client: answers are passed on, the rest is handled by `carry`.
    fn take_effects(&mut self, at: u16, effects: &mut Vec<client::Effect>) {
        for effect in effects.drain(..) {
            match effect {
                client::Effect::Answer { tag, reply } => self.reply(tag, reply),
                news => self.links.news.push_back((at, news)),
            }
        }
    }

    /// Notifies the volumes of remote disks that went up or down.
    pub(super) fn carry_news(&mut self) -> bool {
        let mut moved = false;
        while let Some((link, news)) = self.links.news.pop_front() {
            moved = true;
            match news {
                client::Effect::Up(notice) => self.connect_users(notice.uuid),
                client::Effect::Down(uuid) => {
                    for index in self.directory.users(uuid) {
                        self.end_route(
                            index,
                            uuid,
                            |route| matches!(route, Route::Far { link: l, .. } if l == link),
                        );
                    }
                    // The disk may have come up on another lane already.
                    if matches!(self.links.reach(uuid), Some(Route::Far { link: l, .. }) if l != link) {
                        self.connect_users(uuid);
                    }
                }
                client::Effect::Abandoned { group, disk } => {
                    let index = VolumeIndex(group as u16);
                    let meant = |route| matches!(route, Route::Far { link: l, disk: d, .. } if (l, d) == (link, disk));
                    let there = self.volumes.get(index);
                    let uuid = there.and_then(|volume| {
                        let mut ways = volume.mirror.disks().zip(&volume.routes);
                        ways.find(|(_, route)| route.is_some_and(meant))
                    });
                    if let Some((uuid, _)) = uuid {
                        self.end_route(index, uuid, meant);
                    }
                }
                client::Effect::Answer { .. } => {}
            }
        }
        moved
    }

    /// Ends all connections before the reactor ends, so that the kernel uses no memory of the links any more.
    pub(super) fn close_links(&mut self) {
        for at in 0..self.links.all.len() as u16 {
            if let Some(link) = self.links.get(at) {
                link.leave("the reactor ends");
            }
        }
        while self.links.busy() {
            self.poll_links();
            if let Err(error) = self.ring.wait(Some(std::time::Duration::from_millis(10))) {
                panic!("io_uring has failed: {error}");
            }
            self.take_ring_events();
        }
    }
}

/// What is announced of a disk on a lane.
fn offer(up: &DiskUp, lane: Lane, mailboxes: &Mailboxes) -> Option<Offer> {
    let is_on_lane = lane.leads_to(mailboxes.owner(up.index.0), mailboxes.reactors());
    // Null disks store no data and are not offered to peers.
    (is_on_lane && !up.null).then_some(Offer {
        uuid: up.uuid,
        boot: up.boot,
        power: up.power,
    })
}
