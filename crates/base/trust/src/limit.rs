//! Limits on the connections of a listener: [`HandshakeLimit`] until a peer has authenticated, and [`ConnectionLimit`]
//! afterwards.
//!
//! Invariant: unauthenticated peers hold a bounded number of connections for a bounded time, and take nothing that an
//! authenticated peer needs. A new connection is never refused, because it may be a member's. It replaces an old one of
//! the source that has the most, and only one of its own class: the addresses of members, or all others.
//!
//! Places are released on drop, so a panic or a failed thread spawn cannot leak one.

use crate::HANDSHAKE_TIMEOUT;
use crate::delegation::KeySource;
use crate::trust::Trust;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpStream};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

/// Unauthenticated connections from all addresses that are not a member's.
const MAX_UNKNOWN_CONNECTIONS: usize = 128;
/// Those from one IPv4 address, or from one IPv6 network with a prefix of 64 bits.
const MAX_SOURCE_CONNECTIONS: usize = 64;
/// Connections that a limit has closed, and whose threads have not exited yet.
const MAX_CLOSING: usize = 64;
/// How many addresses of authenticated peers a listener remembers.
const MAX_RECENT_ADDRESSES: usize = 1024;
/// How long the addresses of the known peers are cached.
const RELOAD_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after an error such as `EMFILE`.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// The log lines about unauthenticated peers that a process may write at once, and the time to regain one.
const MAX_LOG_BURST: u32 = 100;
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// The kernel reduces this to `net.core.somaxconn`.
const BACKLOG: i32 = 4096;
/// The limit of open files in the packaged unit.
const OPEN_FILES: u64 = 65_536;

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the IPv4 address, or the IPv6 network of which one machine can use every address (RFC 4291, 2.5.1).
fn source_of(ip: IpAddr) -> IpAddr {
    match ip.to_canonical() {
        IpAddr::V6(ip) => Ipv6Addr::from_bits(ip.to_bits() & (u128::MAX << 64)).into(),
        ip @ IpAddr::V4(_) => ip,
    }
}

/// Returns whether this process may log one more line that an unauthenticated peer has caused.
#[must_use]
pub fn may_log_rejection() -> bool {
    static BUDGET: Mutex<LogBudget> = Mutex::new(LogBudget { full_at: None });
    lock(&BUDGET).try_take(Instant::now())
}

/// A token bucket.
struct LogBudget {
    full_at: Option<Instant>,
}

impl LogBudget {
    fn try_take(&mut self, now: Instant) -> bool {
        let full_at = self.full_at.map_or(now, |at| at.max(now)) + LOG_INTERVAL;
        if full_at - now > LOG_INTERVAL * MAX_LOG_BURST {
            return false;
        }
        self.full_at = Some(full_at);
        true
    }
}

/// Lets a burst of connections wait for `listener`, and raises the soft limit of open files so that they fit.
///
/// Fails as `listen(2)` and `setrlimit(2)` do.
pub fn prepare_for_bursts(listener: impl AsFd) -> io::Result<()> {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let limit = getrlimit(Resource::Nofile);
    let wanted = limit.maximum.map_or(OPEN_FILES, |maximum| maximum.min(OPEN_FILES));
    if limit.current.is_some_and(|current| current < wanted) {
        setrlimit(Resource::Nofile, Rlimit { current: Some(wanted), ..limit })?;
    }
    Ok(rustix::net::listen(listener, BACKLOG)?)
}

/// Bounds the connections of one listener whose peers have not authenticated.
///
/// A member's address is that of a known peer, or one from which a peer has recently authenticated.
#[derive(Clone, Debug)]
pub struct HandshakeLimit(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    max_of_members: usize,
    timeout: Duration,
    trust: Option<Trust>,
    state: Mutex<State>,
    has_closed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    /// By ID, and so oldest first.
    open: BTreeMap<u64, Entry>,
    closing: BTreeSet<u64>,
    next_id: u64,
    /// The addresses of authenticated peers, latest last.
    recent: VecDeque<IpAddr>,
    known: BTreeSet<IpAddr>,
    known_at: Option<Instant>,
}

#[derive(Debug)]
struct Entry {
    /// A duplicate, whose shutdown interrupts the connection's thread or task.
    socket: OwnedFd,
    source: IpAddr,
    is_member: bool,
    is_silent: bool,
    deadline: Instant,
}

impl State {
    fn close(&mut self, id: u64) {
        if let Some(entry) = self.open.remove(&id) {
            // This fails only if the peer has reset the connection already.
            let _ = rustix::net::shutdown(&entry.socket, rustix::net::Shutdown::Both);
            self.closing.insert(id);
        }
    }

    /// Returns the connection that must make room for a new one from `source`, if its class has `max` places.
    fn to_replace(&self, source: IpAddr, is_member: bool, max: usize) -> Option<u64> {
        let class = || self.open.iter().filter(|(_, entry)| entry.is_member == is_member);
        let mut counts = BTreeMap::<IpAddr, usize>::new();
        for (_, entry) in class() {
            *counts.entry(entry.source).or_default() += 1;
        }
        let own = counts.get(&source).copied().unwrap_or(0);
        let is_source_full = !is_member && own >= MAX_SOURCE_CONNECTIONS;
        if !is_source_full && class().count() < max {
            return None;
        }
        let most = counts.values().copied().max()?;
        let is_largest = |other: IpAddr| if is_source_full { other == source } else { counts[&other] == most };
        let candidates = Vec::from_iter(class().filter(|(_, entry)| is_largest(entry.source)));
        // A member sends at once, but its first bytes may still be on their way if the connection is new.
        let older_half = &candidates[..candidates.len().div_ceil(2)];
        older_half.iter().find(|(_, entry)| entry.is_silent).or(older_half.first()).map(|(id, _)| **id)
    }

    fn is_member(&mut self, ip: IpAddr, trust: Option<&Trust>, now: Instant) -> bool {
        if self.recent.contains(&ip) {
            return true;
        }
        if let Some(trust) = trust
            && self.known_at.is_none_or(|at| now.saturating_duration_since(at) >= RELOAD_INTERVAL)
        {
            self.known_at = Some(now);
            // The handshake reports a file that cannot be read.
            if let Ok(known) = KeySource::of(trust).and_then(|source| source.known_peers()) {
                let addresses = known.peers().iter().flat_map(|peer| &peer.addresses);
                let parsed = addresses.filter_map(|address| address.parse::<SocketAddr>().ok());
                self.known = parsed.map(|address| address.ip().to_canonical()).collect();
            }
        }
        self.known.contains(&ip)
    }
}

/// Closes the connections at their deadlines, for as long as the limit exists.
fn enforce_deadlines(limit: &Weak<Shared>) {
    while let Some(shared) = limit.upgrade() {
        let mut state = lock(&shared.state);
        let now = Instant::now();
        while let Some((&id, entry)) = state.open.first_key_value()
            && entry.deadline <= now
        {
            state.close(id);
        }
        // A connection that arrives meanwhile has a later deadline.
        let pause = state.open.first_key_value().map_or(shared.timeout, |(_, entry)| entry.deadline - now);
        drop(state);
        drop(shared);
        std::thread::sleep(pause);
    }
}

impl HandshakeLimit {
    /// Creates a limit with `max_of_members` places for the addresses of members, which include those of the peers that
    /// `trust` knows. The other addresses get at most as many. A peer has [`HANDSHAKE_TIMEOUT`] to authenticate.
    ///
    /// Fails if a thread cannot be started.
    pub fn new(max_of_members: usize, trust: Option<Trust>) -> io::Result<Self> {
        Self::with_timeout(max_of_members, trust, HANDSHAKE_TIMEOUT)
    }

    /// Like [`HandshakeLimit::new`], with another time to authenticate.
    ///
    /// Fails if a thread cannot be started.
    pub fn with_timeout(max_of_members: usize, trust: Option<Trust>, timeout: Duration) -> io::Result<Self> {
        let shared =
            Arc::new(Shared { max_of_members, timeout, trust, state: Mutex::default(), has_closed: Condvar::new() });
        let weak = Arc::downgrade(&shared);
        std::thread::Builder::new().name("deadlines".into()).spawn(move || enforce_deadlines(&weak))?;
        Ok(Self(shared))
    }

    /// Gives a new connection a place. The limit shuts `socket` down if it needs that place, or at the deadline, unless
    /// the peer has authenticated or the result was dropped.
    ///
    /// Fails if the descriptor cannot be duplicated.
    pub fn admit(&self, socket: impl AsFd, address: SocketAddr) -> io::Result<PendingPeer> {
        let Shared { max_of_members, timeout, trust, state, .. } = &*self.0;
        let socket = socket.as_fd().try_clone_to_owned()?;
        let ip = address.ip().to_canonical();
        let mut state = lock(state);
        let now = Instant::now();
        let is_member = state.is_member(ip, trust.as_ref(), now);
        let source = if is_member { ip } else { source_of(ip) };
        let max = if is_member { *max_of_members } else { MAX_UNKNOWN_CONNECTIONS.min(*max_of_members) };
        let replaced = state.to_replace(source, is_member, max).map(|id| (id, state.open[&id].source));
        if let Some((id, _)) = replaced {
            state.close(id);
        }
        let id = state.next_id;
        state.next_id += 1;
        state.open.insert(id, Entry { socket, source, is_member, is_silent: true, deadline: now + *timeout });
        drop(state);
        if let Some((_, source)) = replaced
            && may_log_rejection()
        {
            tracing::warn!(%source, "connection closed: too many peers have not authenticated");
        }
        Ok(PendingPeer { limit: self.0.clone(), id, address })
    }

    /// Calls `handle` on a thread with the name `name`, for each connection of `accept` whose peer sends something.
    pub fn serve(
        &self,
        name: &str,
        accept: impl Fn() -> io::Result<(TcpStream, SocketAddr)>,
        handle: impl FnOnce(TcpStream, &PendingPeer) + Clone + Send + 'static,
    ) -> ! {
        loop {
            drop(self.0.has_closed.wait_while(lock(&self.0.state), |state| state.closing.len() >= MAX_CLOSING));
            let started = accept().and_then(|(socket, address)| {
                let peer = self.admit(&socket, address)?;
                let handle = handle.clone();
                std::thread::Builder::new().name(name.into()).spawn(move || {
                    if wait_for_data(&socket) {
                        peer.mark_active();
                        handle(socket, &peer);
                    }
                })
            });
            match started {
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
                // A lack of descriptors or threads is temporary, and the peer tries again.
                Err(error) => {
                    if may_log_rejection() {
                        tracing::warn!(%error, "cannot accept a connection");
                    }
                    std::thread::sleep(ACCEPT_RETRY_INTERVAL);
                }
            }
        }
    }
}

/// Returns false if the connection ends before its first byte.
fn wait_for_data(socket: &TcpStream) -> bool {
    loop {
        match socket.peek(&mut [0]) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            result => return result.is_ok_and(|length| length > 0),
        }
    }
}

/// A connection's place in a [`HandshakeLimit`]. Dropping it releases the place, and leaves the connection open.
#[derive(Debug)]
pub struct PendingPeer {
    limit: Arc<Shared>,
    id: u64,
    address: SocketAddr,
}

impl PendingPeer {
    /// Returns the peer's address.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Records that the peer has sent something. The limit closes silent connections first.
    pub fn mark_active(&self) {
        if let Some(entry) = lock(&self.limit.state).open.get_mut(&self.id) {
            entry.is_silent = false;
        }
    }

    /// Releases the place, and makes the peer's address a member's.
    ///
    /// Fails with `ConnectionAborted` if the limit has closed the connection.
    pub fn mark_authenticated(&self) -> io::Result<()> {
        let mut state = lock(&self.limit.state);
        let ip = self.address.ip().to_canonical();
        state.recent.retain(|other| *other != ip);
        if state.recent.len() == MAX_RECENT_ADDRESSES {
            state.recent.pop_front();
        }
        state.recent.push_back(ip);
        state.open.remove(&self.id);
        if state.closing.contains(&self.id) { Err(io::ErrorKind::ConnectionAborted.into()) } else { Ok(()) }
    }

    /// Returns whether a failure of this connection may be logged: always after the peer has authenticated, and
    /// otherwise as [`may_log_rejection`] says.
    #[must_use]
    pub fn may_log(&self) -> bool {
        let state = lock(&self.limit.state);
        let is_authenticated = !state.open.contains_key(&self.id) && !state.closing.contains(&self.id);
        is_authenticated || may_log_rejection()
    }
}

impl Drop for PendingPeer {
    fn drop(&mut self) {
        let mut state = lock(&self.limit.state);
        state.open.remove(&self.id);
        if state.closing.remove(&self.id) {
            self.limit.has_closed.notify_all();
        }
    }
}

/// A non-blocking counting semaphore for authenticated or local connections.
#[derive(Clone, Debug)]
pub struct ConnectionLimit {
    /// The source of each connection, if it counts.
    active: Arc<Mutex<Vec<Option<IpAddr>>>>,
    max: usize,
}

/// A slot in a [`ConnectionLimit`], released on drop.
#[derive(Debug)]
pub struct ConnectionPermit {
    active: Arc<Mutex<Vec<Option<IpAddr>>>>,
    source: Option<IpAddr>,
}

impl ConnectionLimit {
    /// Creates a limit of `max` concurrent connections.
    #[must_use]
    pub fn new(max: usize) -> Self {
        Self { active: Arc::default(), max }
    }

    /// Returns a permit, or `None` at the limit.
    #[must_use]
    pub fn try_acquire(&self) -> Option<ConnectionPermit> {
        self.try_add(None, self.max)
    }

    /// Like [`ConnectionLimit::try_acquire`], but also returns `None` if `ip` has `max_of_address` permits.
    #[must_use]
    pub fn try_acquire_for(&self, ip: IpAddr, max_of_address: usize) -> Option<ConnectionPermit> {
        self.try_add(Some(ip), max_of_address)
    }

    fn try_add(&self, source: Option<IpAddr>, max_of_source: usize) -> Option<ConnectionPermit> {
        let mut active = lock(&self.active);
        if active.len() >= self.max || active.iter().filter(|other| **other == source).count() >= max_of_source {
            return None;
        }
        active.push(source);
        Some(ConnectionPermit { active: self.active.clone(), source })
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut active = lock(&self.active);
        if let Some(index) = active.iter().position(|other| *other == self.source) {
            active.swap_remove(index);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::known::{Peer, Role};
    use std::io::{Read, Write};
    use std::net::TcpListener;
    use std::os::unix::net::UnixStream;

    const LONG: Duration = Duration::from_secs(600);

    struct Client {
        peer: PendingPeer,
        limit: HandshakeLimit,
    }

    impl Client {
        fn is_open(&self) -> bool {
            !lock(&self.limit.0.state).closing.contains(&self.peer.id)
        }
    }

    fn connect(limit: &HandshakeLimit, ip: &str) -> Client {
        let (socket, _) = UnixStream::pair().unwrap();
        Client { peer: limit.admit(socket, SocketAddr::new(ip.parse().unwrap(), 1)).unwrap(), limit: limit.clone() }
    }

    fn count_open(clients: &[Client]) -> usize {
        clients.iter().filter(|client| client.is_open()).count()
    }

    #[test]
    fn one_address_or_ipv6_network_replaces_only_its_own_connections() {
        let limit = HandshakeLimit::with_timeout(512, None, LONG).unwrap();
        let others = ["192.0.2.1", "2001:db8:0:1::1"].map(|ip| connect(&limit, ip));
        let flood = Vec::from_iter((0..300).map(|_| connect(&limit, "::ffff:192.0.2.9")));
        assert_eq!(count_open(&flood), MAX_SOURCE_CONNECTIONS);
        let flood_v6 = Vec::from_iter((0..300).map(|index| connect(&limit, &format!("2001:db8::{index}"))));
        assert_eq!(count_open(&flood) + count_open(&flood_v6), MAX_UNKNOWN_CONNECTIONS - others.len());
        assert!(count_open(&others) == others.len() && flood_v6[299].is_open());
    }

    #[test]
    fn many_addresses_take_no_place_from_a_burst_of_members() {
        let directory = tempfile::tempdir().unwrap();
        let trust = Trust::at(directory.path().join("own"));
        let key = Trust::at(directory.path().join("other")).key().unwrap();
        let known = Peer { name: "b".into(), roles: vec![Role::Host], key, addresses: vec!["192.0.2.1:7877".into()] };
        trust.update_known(|peers| peers.add(known)).unwrap();
        let limit = HandshakeLimit::with_timeout(512, Some(trust), LONG).unwrap();
        connect(&limit, "2001:db8::1").peer.mark_authenticated().unwrap();
        let members = Vec::from_iter((0..300).map(|index| connect(&limit, ["192.0.2.1", "2001:db8::1"][index % 2])));
        let mut flood = Vec::from_iter((0..250).map(|index| connect(&limit, &format!("198.51.100.{index}"))));
        flood.extend((2..250).map(|index| connect(&limit, &format!("2001:db8::{index}"))));
        assert_eq!((count_open(&members), count_open(&flood)), (members.len(), MAX_UNKNOWN_CONNECTIONS));
    }

    #[test]
    fn silent_connections_from_a_members_address_do_not_replace_its_handshake() {
        let limit = HandshakeLimit::with_timeout(16, None, LONG).unwrap();
        connect(&limit, "192.0.2.1").peer.mark_authenticated().unwrap();
        let member = connect(&limit, "192.0.2.1");
        member.peer.mark_active();
        let flood = Vec::from_iter((0..100).map(|_| connect(&limit, "192.0.2.1")));
        assert_eq!(count_open(&flood), 15);
        assert!(member.peer.mark_authenticated().is_ok() && flood[0].peer.mark_authenticated().is_err());
    }

    #[test]
    fn deadline_ends_a_slow_peer_and_no_authenticated_one() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let limit = HandshakeLimit::with_timeout(16, None, Duration::from_secs(1)).unwrap();
        let echo = |socket: TcpStream, peer: &PendingPeer| {
            let mut byte = [0];
            while (&socket).read_exact(&mut byte).is_ok() {
                if byte == *b"k" {
                    peer.mark_authenticated().unwrap();
                }
                let _ = (&socket).write_all(&byte);
            }
        };
        std::thread::spawn(move || limit.serve("echo", || listener.accept(), echo));
        let is_echoed = |mut socket: &TcpStream, byte: &[u8]| {
            socket.write_all(byte).and_then(|()| socket.read_exact(&mut [0])).is_ok()
        };
        let [member, slow] = [(); 2].map(|()| TcpStream::connect(address).unwrap());
        assert!(is_echoed(&member, b"k"));
        let started = Instant::now();
        while is_echoed(&slow, b"x") {
            assert!(started.elapsed() < Duration::from_secs(20), "the slow peer is still connected");
            std::thread::sleep(Duration::from_millis(20));
        }
        assert!(is_echoed(&member, b"x"));
    }

    #[test]
    fn rejections_are_logged_at_a_bounded_rate() {
        let mut budget = LogBudget { full_at: None };
        let now = Instant::now();
        for (at, lines) in [(now, MAX_LOG_BURST), (now + 3 * LOG_INTERVAL, 3)] {
            for _ in 0..lines {
                assert!(budget.try_take(at));
            }
            assert!(!budget.try_take(at));
        }
    }

    #[test]
    fn one_address_gets_only_its_share_of_the_permits() {
        let limit = ConnectionLimit::new(3);
        let permits = [1, 1, 1, 2, 3].map(|host| limit.try_acquire_for([192, 0, 2, host].into(), 2));
        assert_eq!(permits.each_ref().map(Option::is_some), [true, true, false, true, false]);
    }

    #[test]
    fn permit_is_released_on_panic() {
        let limit = ConnectionLimit::new(2);
        let [first, second] = [limit.try_acquire(), limit.try_acquire()];
        assert!(first.is_some() && second.is_some() && limit.try_acquire().is_none() && limit.try_acquire().is_none());
        let panics = std::thread::spawn(move || {
            let _first = first;
            std::panic::resume_unwind(Box::new(()));
        });
        assert!(panics.join().is_err());
        let third = limit.try_acquire();
        assert!(third.is_some() && limit.try_acquire().is_none());
    }
}
