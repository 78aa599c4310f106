//! `TCP_INFO`.
//!
//! Source: Linux, `include/uapi/linux/tcp.h`.

use crate::abi::abi_structs;
use crate::net::ip::MILLISECOND;
use crate::net::proc::TcpState;
use crate::net::tcp::connection::{Connection, Phase};
use crate::net::tcp::receiver::ACK_DELAY;
use linux_raw_sys::net::tcp_ca_state::{TCP_CA_Disorder, TCP_CA_Loss, TCP_CA_Open, TCP_CA_Recovery};
use linux_raw_sys::net::{TCPI_OPT_SACK, TCPI_OPT_WSCALE};

abi_structs! {
    /// `tcp_info` up to `tcpi_bytes_retrans`. Amounts are in segments unless their names say otherwise.
    struct TcpInfo {
        state: u8,
        congestion_state: u8,
        retransmits: u8,
        probes: u8,
        backoff: u8,
        options: u8,
        window_scales: u8,
        flags: u8,
        timeout_us: u32,
        ack_delay_us: u32,
        send_mss: u32,
        receive_mss: u32,
        /// For a listener, the length of its queue and its backlog.
        unacknowledged: u32,
        selectively_acknowledged: u32,
        lost: u32,
        retransmitted: u32,
        obsolete: u32,
        since_data_sent_ms: u32,
        since_ack_sent_ms: u32,
        since_data_received_ms: u32,
        since_ack_received_ms: u32,
        path_mtu: u32,
        receive_threshold_bytes: u32,
        rtt_us: u32,
        rtt_variance_us: u32,
        slow_start_threshold: u32,
        congestion_window: u32,
        advertised_mss: u32,
        reordering: u32,
        receive_rtt_us: u32,
        receive_space_bytes: u32,
        total_retransmitted: u32,
        pacing_rate: u64,
        max_pacing_rate: u64,
        bytes_acknowledged: u64,
        bytes_received: u64,
        segments_out: u32,
        segments_in: u32,
        unsent_bytes: u32,
        min_rtt_us: u32,
        data_segments_in: u32,
        data_segments_out: u32,
        delivery_rate: u64,
        limited_times_us: [u64; 3],
        delivered: [u32; 2],
        bytes_sent: u64,
        bytes_retransmitted: u64,
    }
}

impl Connection {
    pub(crate) fn state(&self) -> TcpState {
        let is_fin_acknowledged = self.recovery.unacked > self.data_end;
        match (self.phase, self.is_shut_down, self.receiver.has_fin) {
            (Phase::SynSent, ..) => TcpState::SynSent,
            (Phase::SynReceived, ..) => TcpState::SynReceived,
            (Phase::Closed, ..) => TcpState::Close,
            (_, false, false) => TcpState::Established,
            (_, false, true) => TcpState::CloseWait,
            (_, true, false) if is_fin_acknowledged => TcpState::FinWait2,
            (_, true, false) => TcpState::FinWait1,
            _ if self.is_passive_close => TcpState::LastAck,
            _ => TcpState::Closing,
        }
    }

    pub(crate) fn retransmitted_segments(&self) -> u64 {
        self.statistics.retransmitted_segments
    }

    pub(crate) fn traffic(&self) -> pollux_view::Traffic {
        let received_bytes = self.receiver.next.saturating_sub(1);
        let sent_bytes = self.data_end - 1;
        let is_last = sent_bytes == 0 || self.statistics.data_received_at > self.statistics.data_sent_at;
        pollux_view::Traffic { received_bytes, sent_bytes, has_received_last: received_bytes > 0 && is_last }
    }

    pub(crate) fn info(&self, now: u64) -> TcpInfo {
        let Self { recovery, receiver, statistics, .. } = self;
        let segments = |bytes: u64| bytes.div_ceil(recovery.mss).min(i32::MAX as u64) as u32;
        let us = |ns: u64| (ns / 1000) as u32;
        let since = |time: u64| ((now - time) / MILLISECOND) as u32;
        let congestion_state = match recovery.recover {
            Some(_) if recovery.has_timed_out => TCP_CA_Loss,
            Some(_) => TCP_CA_Recovery,
            None if recovery.board.sacked() > 0 => TCP_CA_Disorder,
            None => TCP_CA_Open,
        };
        let peer_scale = self.peer_options.window_scale;
        let is_open = self.phase == Phase::Open;
        TcpInfo {
            state: self.state() as u8,
            congestion_state: congestion_state as u8,
            retransmits: if is_open { recovery.backoff } else { self.retries },
            probes: self.liveness.probes,
            backoff: recovery.backoff.max(self.retries),
            options: (u32::from(recovery.has_sack) * TCPI_OPT_SACK + peer_scale.map_or(0, |_| TCPI_OPT_WSCALE)) as u8,
            window_scales: receiver.window_scale << 4 | peer_scale.unwrap_or(0),
            timeout_us: us(recovery.rtt.timeout(recovery.backoff)),
            ack_delay_us: us(ACK_DELAY),
            send_mss: self.mss(now) as u32,
            receive_mss: recovery.mss as u32,
            unacknowledged: segments(recovery.next - recovery.unacked),
            selectively_acknowledged: segments(recovery.board.sacked()),
            lost: segments(recovery.board.lost()),
            retransmitted: segments(recovery.board.retransmitted()),
            since_data_sent_ms: since(statistics.data_sent_at),
            since_data_received_ms: since(statistics.data_received_at),
            since_ack_received_ms: since(self.liveness.heard_at),
            path_mtu: self.path_mtu.get(now) as u32,
            receive_threshold_bytes: receiver.buffer.limit() as u32,
            rtt_us: us(recovery.rtt.smoothed),
            rtt_variance_us: us(recovery.rtt.variance),
            slow_start_threshold: segments(recovery.cubic.threshold),
            congestion_window: segments(recovery.cubic.window),
            advertised_mss: self.own_mss.into(),
            reordering: 3,
            receive_space_bytes: (receiver.window_end - receiver.next) as u32,
            total_retransmitted: statistics.retransmitted_segments as u32,
            pacing_rate: u64::MAX,
            max_pacing_rate: u64::MAX,
            bytes_acknowledged: recovery.unacked - 1,
            bytes_received: receiver.next.saturating_sub(1),
            segments_out: statistics.segments_out as u32,
            segments_in: statistics.segments_in as u32,
            unsent_bytes: self.data_end.saturating_sub(recovery.next) as u32,
            min_rtt_us: us(recovery.rtt.min),
            data_segments_in: statistics.data_segments_in as u32,
            data_segments_out: statistics.data_segments_out as u32,
            bytes_sent: statistics.bytes_sent,
            bytes_retransmitted: statistics.bytes_retransmitted,
            ..TcpInfo::default()
        }
    }
}
