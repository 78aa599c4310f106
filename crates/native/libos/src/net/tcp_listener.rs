//! Segments that belong to no connection: new connections for listeners, TIME-WAIT, and resets.
//!
//! A listener with too many handshakes in progress responds with SYN cookies, and keeps no state for them. A full
//! queue delays SYNs. It never refuses the end of a handshake, because the client is then connected, and may never send
//! again.
//!
//! Source: listen(2); RFC 9293, 3.10.7; RFC 4987.

use crate::context::{Context, Event};
use crate::ids::SocketId;
use crate::limit_counts::LimitKind;
use crate::net::Network;
use crate::net::address::{Address, NIC_INDEX};
use crate::net::ip::packet::{Header, TCP};
use crate::net::socket::{SOCK_STREAM, SocketState, Transport};
use crate::net::tcp::Endpoints;
use crate::net::tcp::connection::Phase;
use crate::net::tcp::segment::{ACK, RST, SYN, Segment};
use crate::net::tcp::sequence::{COOKIE_LIFETIME, check_cookie, make_cookie};
use crate::net::tcp_socket::{Owner, send_segment};
use crate::wait_queue::{Readiness, WaitKey};

/// The limit on the handshakes for which one listener keeps state, and on its deferred SYNs.
const MAX_HANDSHAKES: usize = 256;

impl Network {
    pub(super) fn receive_unmatched_segment(
        &mut self,
        context: &mut Context,
        endpoints: Endpoints,
        segment: &Segment,
        payload: &[u8],
    ) {
        let Some(nic) = &mut self.nic else { return };
        let time_wait = nic.connections.time_wait.get(&endpoints, context.now.0);
        let response = match time_wait {
            Some(old) if old.is_reset_by(segment) => return nic.connections.time_wait.remove(&endpoints),
            Some(old) if !old.admits(segment) => old.respond(segment, payload.len()),
            _ => match self.find_receiver(SOCK_STREAM, endpoints.local, endpoints.remote, NIC_INDEX) {
                Some(listener) if segment.is_request() => {
                    return self.receive_syn(context, listener, endpoints, segment).unwrap_or(());
                }
                Some(listener) if self.receive_cookie(context, listener, endpoints, segment, payload).is_some() => {
                    return;
                }
                Some(_) if !segment.has(ACK) => None,
                _ => segment.reset(payload.len()),
            },
        };
        if let Some(response) = response {
            let header = Header::new(endpoints.local.0, endpoints.remote.0, TCP);
            self.with_ip(context, |ip, io| send_segment(ip, io, header.to, response.to_frame(&header)));
        }
    }

    /// Responds to the SYNs that a full queue has delayed, so that their clients need not wait for a timeout.
    pub(super) fn receive_deferred_syns(&mut self, context: &mut Context, listener: SocketId) {
        let Ok(socket) = self.socket_mut(listener) else { return };
        for (endpoints, syn) in core::mem::take(&mut socket.deferred_syns) {
            if self.find_connection(&endpoints).is_none() {
                self.receive_unmatched_segment(context, endpoints, &syn, &[]);
            }
        }
    }

    /// Returns `None` if the SYN gets no response now. The client retransmits it.
    fn receive_syn(
        &mut self,
        context: &mut Context,
        listener: SocketId,
        endpoints: Endpoints,
        syn: &Segment,
    ) -> Option<()> {
        let now = context.now.0;
        let is_at_limit = self.is_at_connection_limit(context) || self.is_at_socket_limit();
        if is_at_limit {
            context.emit(Event::LimitReached(LimitKind::Network));
        }
        let socket = self.socket_mut(listener).ok()?;
        let is_full = !socket.admits_peers();
        if is_full && socket.deferred_syns.len() < MAX_HANDSHAKES {
            socket.deferred_syns.insert(endpoints, *syn);
        }
        if is_full || is_at_limit {
            self.counters.tcp.listen_overflows += 1;
            return None;
        }
        let needs_cookie = socket.pending_handshakes.len() >= MAX_HANDSHAKES;
        let cookie = needs_cookie.then(|| Some(make_cookie(&self.nic.as_ref()?.ip.secret, &endpoints, syn, now)));
        let mut tcp = self.new_tcp(context, listener, endpoints, cookie.flatten())?;
        tcp.accept(syn, now);
        if needs_cookie {
            self.socket_mut(listener).ok()?.accepts_cookies_until = now.saturating_add(COOKIE_LIFETIME);
            let frame = tcp.poll_transmit(now)?;
            self.counters.tcp.cookies_sent += 1;
            return self.with_ip(context, |ip, io| send_segment(ip, io, endpoints.remote.0, frame));
        }
        let id = self.add_connection(tcp, Owner::Listener(listener))?;
        self.socket_mut(listener).ok()?.pending_handshakes.push(id);
        self.with_connection(context, id, |_, _| ())
    }

    /// Returns `None` if the segment does not continue a handshake with a cookie.
    fn receive_cookie(
        &mut self,
        context: &mut Context,
        listener: SocketId,
        endpoints: Endpoints,
        ack: &Segment,
        payload: &[u8],
    ) -> Option<()> {
        let socket = self.socket(listener).ok()?;
        let now = context.now.0;
        if ack.flags & (SYN | ACK | RST) != ACK || now >= socket.accepts_cookies_until {
            return None;
        }
        let Some(syn) = check_cookie(&self.nic.as_ref()?.ip.secret, &endpoints, ack, now) else {
            // Only the client's first segment proves the cookie. If that was lost, a reset would end a good connection.
            return (!payload.is_empty()).then_some(());
        };
        if self.is_at_connection_limit(context) {
            self.counters.tcp.listen_overflows += 1;
            return Some(());
        }
        self.counters.tcp.cookies_received += 1;
        let mut tcp = self.new_tcp(context, listener, endpoints, Some(ack.ack.wrapping_sub(1)))?;
        tcp.accept(&syn, now);
        let id = self.add_connection(tcp, Owner::Listener(listener))?;
        self.deliver_segment(context, id, ack, payload);
        Some(())
    }

    /// Queues an established connection for `accept`, or closes a failed one.
    pub(super) fn finish_handshake(&mut self, context: &mut Context, id: u32, owner: SocketId) {
        let Some((endpoints, phase)) = self.tcp(id).map(|tcp| (tcp.endpoints, tcp.phase)) else { return };
        let Ok(listener) = self.socket_mut(owner) else { return self.close_tcp(context, id, true) };
        listener.pending_handshakes.retain(|&other| other != id);
        let mut accepted = listener.new_connection();
        accepted.state = SocketState::Connected;
        accepted.transport = Transport::Tcp(id);
        [accepted.local, accepted.remote] =
            [endpoints.local, endpoints.remote].map(|(ip, port)| Address::Inet(ip, port));
        if phase != Phase::Open || !listener.is_listening() {
            return self.close_tcp(context, id, true);
        }
        // The limit on sockets does not apply, because the client is connected. The limit on connections bounds these.
        let socket = self.sockets.insert(accepted);
        self.set_connection_owner(id, Owner::Socket(socket));
        self.counters.tcp.passive_opens += 1;
        if let Some(SocketState::Listening { queue, .. }) = self.sockets.get_mut(owner).map(|s| &mut s.state) {
            queue.push_back(socket);
        }
        context.notify(WaitKey::Socket(owner), Readiness::IN);
    }
}
