//! Forwards the guests' DNS queries over UDP to one name server after another, as the host's C library does.
//!
//! The next server gets a query if the last one does not respond, is unreachable, or reports a failure. A name error is
//! final, because the servers may know different names. Each attempt has its own connected socket, and so a random port.
//!
//! Source: RFC 1035, 4.1.1 and 7.2; RFC 5452, 9.2.

use super::name_servers::NameServers;
use super::packet::MAX_UDP_PAYLOAD;
use crate::poller::{Interest, Poller, Token};
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV4, UdpSocket};
use std::time::{Duration, Instant};

/// The third server still has time to respond before a guest's C library gives up after 5 s.
const NEXT_SERVER_DELAY: Duration = Duration::from_millis(1500);
/// The same after a server that has failed. It keeps its place, because one slow query must not hide its names.
const FAILED_SERVER_DELAY: Duration = Duration::from_millis(100);
/// A query ends this long after its last attempt.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// A query has one name of at most 255 bytes, and options.
const MAX_QUERY_BYTES: usize = 4096;
const RESPONSE_CODE_OFFSET: usize = 3;
/// Server failure, not implemented, and refused.
const FAILURE_CODES: [u8; 3] = [2, 4, 5];

/// A server that has got a query, and has not responded.
#[derive(Debug)]
struct Attempt {
    server: SocketAddr,
    socket: UdpSocket,
}

#[derive(Debug)]
struct Query {
    guest: SocketAddrV4,
    message: Vec<u8>,
    untried: VecDeque<SocketAddr>,
    attempts: Vec<Attempt>,
    deadline: Instant,
    /// The last response that has reported a failure. The guest gets it if no other arrives.
    failure: Option<Vec<u8>>,
}

/// A response for a guest.
#[derive(Debug)]
pub(super) struct Response {
    pub(super) guest: SocketAddrV4,
    pub(super) message: Vec<u8>,
}

#[derive(Debug)]
pub(super) struct DnsForwarder {
    pub(super) servers: NameServers,
    queries: BTreeMap<u64, Query>,
    /// Beyond this, the oldest query of the guest that has the most is dropped.
    max_queries: usize,
    deadlines: BTreeSet<(Instant, u64)>,
    next_id: u64,
    responses: VecDeque<Response>,
    buffer: Vec<u8>,
}

fn is_failure(response: &[u8]) -> bool {
    response.get(RESPONSE_CODE_OFFSET).is_none_or(|flags| FAILURE_CODES.contains(&(flags & 0xf)))
}

fn send(poller: &Poller, id: u64, server: SocketAddr, message: &[u8]) -> io::Result<Attempt> {
    let wildcard: IpAddr = if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((wildcard, 0))?;
    socket.set_nonblocking(true)?;
    socket.connect(server)?;
    socket.send(message)?;
    poller.add(&socket, Token::DnsQuery(id), Interest::Read)?;
    Ok(Attempt { server, socket })
}

impl DnsForwarder {
    pub(super) fn new(servers: NameServers, max_queries: usize) -> Self {
        Self {
            servers,
            queries: BTreeMap::new(),
            max_queries,
            deadlines: BTreeSet::new(),
            next_id: 0,
            responses: VecDeque::new(),
            buffer: vec![0; MAX_UDP_PAYLOAD],
        }
    }

    /// Sends `message` to the first of `servers`. Returns `false` if it is dropped.
    pub(super) fn forward(
        &mut self,
        poller: &Poller,
        guest: SocketAddrV4,
        message: &[u8],
        servers: Vec<SocketAddr>,
        now: Instant,
    ) -> bool {
        if servers.is_empty() || message.len() > MAX_QUERY_BYTES {
            return false;
        }
        if self.queries.len() >= self.max_queries {
            self.evict();
        }
        let id = self.next_id;
        self.next_id += 1;
        let untried = servers.into();
        let query =
            Query { guest, message: message.into(), untried, attempts: Vec::new(), deadline: now, failure: None };
        self.try_next_server(poller, id, query, now);
        true
    }

    fn evict(&mut self) {
        let mut counts = BTreeMap::<Ipv4Addr, usize>::new();
        for query in self.queries.values() {
            *counts.entry(*query.guest.ip()).or_default() += 1;
        }
        let Some((guest, _)) = counts.into_iter().max_by_key(|(_, count)| *count) else { return };
        if let Some((&id, _)) = self.queries.iter().find(|(_, query)| *query.guest.ip() == guest) {
            self.remove(id);
        }
    }

    fn insert(&mut self, id: u64, query: Query) {
        self.deadlines.insert((query.deadline, id));
        self.queries.insert(id, query);
    }

    fn remove(&mut self, id: u64) -> Option<Query> {
        let query = self.queries.remove(&id)?;
        let was_listed = self.deadlines.remove(&(query.deadline, id));
        assert!(was_listed, "each query has a deadline");
        Some(query)
    }

    /// Returns how long `query` waits for `server`, which has just got it.
    fn timeout(&self, query: &Query, server: SocketAddr) -> Duration {
        if query.untried.is_empty() && query.failure.is_none() {
            RESPONSE_TIMEOUT
        } else if self.servers.has_failed(server) {
            FAILED_SERVER_DELAY
        } else {
            NEXT_SERVER_DELAY
        }
    }

    /// The earlier attempts stay open, because a slow server may still respond first.
    fn try_next_server(&mut self, poller: &Poller, id: u64, mut query: Query, now: Instant) {
        while let Some(server) = query.untried.pop_front() {
            if let Ok(attempt) = send(poller, id, server, &query.message) {
                query.attempts.push(attempt);
                query.deadline = now + self.timeout(&query, server);
                return self.insert(id, query);
            }
            self.servers.record_failure(server);
        }
        if query.attempts.is_empty() || now >= query.deadline {
            self.responses.extend(query.failure.map(|message| Response { guest: query.guest, message }));
        } else {
            // A server that has been silent for so long must not keep the guest from the failure.
            query.deadline = query.deadline.min(now + NEXT_SERVER_DELAY);
            self.insert(id, query);
        }
    }

    /// Handles a readable socket of the query `id`.
    pub(super) fn receive(&mut self, poller: &Poller, id: u64, now: Instant) {
        let Some(mut query) = self.remove(id) else { return };
        let mut has_failed = false;
        for attempt in std::mem::take(&mut query.attempts) {
            match attempt.socket.recv(&mut self.buffer) {
                Ok(len) => {
                    self.servers.record_response(attempt.server);
                    let message = self.buffer[..len].to_vec();
                    if !is_failure(&message) {
                        return self.responses.push_back(Response { guest: query.guest, message });
                    }
                    query.failure = Some(message);
                    has_failed = true;
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => query.attempts.push(attempt),
                Err(_) => {
                    self.servers.record_failure(attempt.server);
                    has_failed = true;
                }
            }
        }
        if has_failed {
            self.try_next_server(poller, id, query, now);
        } else {
            self.insert(id, query);
        }
    }

    /// Handles the queries whose deadline has passed.
    pub(super) fn poll(&mut self, poller: &Poller, now: Instant) {
        while let Some(&(deadline, id)) = self.deadlines.first()
            && deadline <= now
        {
            let query = self.remove(id).expect("each deadline has a query");
            for attempt in &query.attempts {
                self.servers.record_failure(attempt.server);
            }
            self.try_next_server(poller, id, query, now);
        }
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.deadlines.first().map(|(deadline, _)| *deadline)
    }

    pub(super) fn take_response(&mut self) -> Option<Response> {
        self.responses.pop_front()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GUEST: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(10, 0, 2, 15), 5000);
    const NO_ERROR: u8 = 0;
    const NAME_ERROR: u8 = 3;
    const REFUSED: u8 = 5;

    struct Setup {
        poller: Poller,
        forwarder: DnsForwarder,
        servers: Vec<UdpSocket>,
        now: Instant,
    }

    impl Setup {
        fn new() -> Self {
            let servers = Vec::from_iter((0..2).map(|_| UdpSocket::bind("127.0.0.1:0").expect("bind a server")));
            let addresses = servers.iter().map(|server| server.local_addr().expect("get the address")).collect();
            let now = Instant::now();
            let forwarder = DnsForwarder::new(NameServers::fixed(addresses, now), 3);
            Self { poller: Poller::new().expect("create the poller"), forwarder, servers, now }
        }

        fn ask(&mut self, guest: SocketAddrV4) {
            let servers = self.forwarder.servers.in_order(self.now);
            assert!(self.forwarder.forward(&self.poller, guest, b"query", servers, self.now));
        }

        fn pass(&mut self, time: Duration) {
            self.now += time;
            self.forwarder.poll(&self.poller, self.now);
        }

        /// Waits until a socket of the last query has an event, and handles it.
        fn receive(&mut self) {
            let id = self.forwarder.next_id - 1;
            let attempts = self.forwarder.queries[&id].attempts.iter();
            let flags = rustix::event::PollFlags::IN;
            let mut fds = Vec::from_iter(attempts.map(|attempt| rustix::event::PollFd::new(&attempt.socket, flags)));
            rustix::event::poll(&mut fds, None).expect("wait for the response");
            self.forwarder.receive(&self.poller, id, self.now);
        }

        /// Lets a server respond to the last query. Returns the response code that the guest then gets.
        fn respond(&mut self, server: usize, code: u8) -> Option<u8> {
            let server = &self.servers[server];
            let attempts = &self.forwarder.queries[&(self.forwarder.next_id - 1)].attempts;
            let attempt = attempts.iter().find(|attempt| Some(attempt.server) == server.local_addr().ok());
            let client = attempt.expect("the server has got the query").socket.local_addr().expect("get the address");
            server.send_to(&[0, 0, 0x80, code], client).expect("send the response");
            self.receive();
            self.code()
        }

        fn code(&mut self) -> Option<u8> {
            self.forwarder.take_response().map(|response| response.message[RESPONSE_CODE_OFFSET])
        }
    }

    #[test]
    fn silent_server_gets_less_time_until_it_responds() {
        let mut setup = Setup::new();
        setup.ask(GUEST);
        setup.pass(NEXT_SERVER_DELAY);
        assert_eq!(setup.respond(1, NO_ERROR), Some(NO_ERROR));
        setup.ask(GUEST);
        setup.pass(FAILED_SERVER_DELAY);
        assert_eq!(setup.respond(1, NO_ERROR), Some(NO_ERROR));
        setup.ask(GUEST);
        assert_eq!(setup.respond(0, NO_ERROR), Some(NO_ERROR));
        setup.ask(GUEST);
        assert_eq!(setup.forwarder.next_deadline(), Some(setup.now + NEXT_SERVER_DELAY));
    }

    #[test]
    fn slow_server_may_still_respond() {
        let mut setup = Setup::new();
        setup.ask(GUEST);
        setup.pass(NEXT_SERVER_DELAY);
        assert_eq!(setup.respond(0, NO_ERROR), Some(NO_ERROR));
    }

    #[test]
    fn unreachable_server_is_skipped_at_once() {
        let mut setup = Setup::new();
        // A socket that is connected elsewhere keeps its port, and refuses the query.
        setup.servers[0].connect("127.0.0.1:9").expect("connect the server");
        setup.ask(GUEST);
        setup.receive();
        assert_eq!(setup.respond(1, NO_ERROR), Some(NO_ERROR));
    }

    #[test]
    fn name_error_is_final_and_a_refusal_is_not() {
        let mut setup = Setup::new();
        setup.ask(GUEST);
        assert_eq!(setup.respond(0, NAME_ERROR), Some(NAME_ERROR));
        for last in [NO_ERROR, REFUSED] {
            setup.ask(GUEST);
            assert_eq!(setup.respond(0, REFUSED), None);
            assert_eq!(setup.respond(1, last), Some(last));
        }
        setup.ask(GUEST);
        setup.respond(0, REFUSED);
        setup.pass(NEXT_SERVER_DELAY);
        assert_eq!(setup.code(), Some(REFUSED));
    }

    #[test]
    fn guest_with_many_queries_displaces_only_its_own() {
        let mut setup = Setup::new();
        let other = SocketAddrV4::new(Ipv4Addr::new(10, 0, 2, 16), 5000);
        for guest in [other, GUEST, GUEST, GUEST] {
            setup.ask(guest);
        }
        assert!(setup.forwarder.queries.keys().eq(&[0, 2, 3]));
    }
}
