//! Checks that the clients' observations could have come from one machine that never failed, and computes the
//! demo's statistics.

use super::clients::Observations;
use pollux_api::ReplicaStatus;
use serde::Serialize;

/// One request and its reply, in `CLOCK_MONOTONIC` nanoseconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Exchange {
    /// When the request was sent.
    pub sent_ns: u64,
    /// When the reply arrived.
    pub replied_ns: u64,
    /// The counter's value in the reply.
    pub value: u64,
    /// Whether the request incremented the counter, or read it.
    pub increments: bool,
}

/// The timing of one failover. Durations are in milliseconds, and instants in `CLOCK_MONOTONIC` nanoseconds.
#[derive(Clone, PartialEq, Debug, Default, Serialize)]
pub struct Failover {
    /// The host and its fault, such as `host1 killed`.
    pub killed: String,
    /// When the host was killed.
    pub killed_ns: u64,
    /// When the workload had a new backup.
    pub protected_ns: u64,
    /// The longest time between two replies, from the kill until the new primary's first reply.
    pub gap_ms: f64,
    /// From the kill until the backup detected it.
    pub detect_ms: f64,
    /// From the detection until the store confirmed the backup as the new primary.
    pub arbiter_ms: f64,
    /// From the store's response until the log was replayed.
    pub replay_ms: f64,
    /// From the end of the replay until the backup was the primary.
    pub go_live_ms: f64,
    /// From the takeover until the client's next reply.
    pub resume_ms: f64,
    /// From the kill until the workload had a new backup.
    pub protected_ms: f64,
    /// The longest pause of the guest during the join of the new backup.
    pub pause_ms: f64,
    /// The 99th percentile of those pauses.
    pub pause_p99_ms: f64,
    /// The most CPU time that the join used within one pause. For the rest of a pause, other processes had the
    /// CPU.
    pub copy_work_ms: f64,
    /// When the backup became the primary.
    live_ns: u64,
}

impl Failover {
    /// Computes the timing from the new primary's status, once it is protected again.
    pub fn new(killed: &str, killed_ns: u64, new_primary: &ReplicaStatus) -> Self {
        let timeline = new_primary.timeline;
        let elapsed_ms = |from: u64, to: u64| ns_to_ms(to.saturating_sub(from));
        Self {
            killed: killed.into(),
            killed_ns,
            protected_ns: timeline.joined_ns,
            detect_ms: elapsed_ms(killed_ns, timeline.suspected_ns),
            arbiter_ms: elapsed_ms(timeline.suspected_ns, timeline.won_ns),
            replay_ms: elapsed_ms(timeline.won_ns, timeline.replayed_ns),
            go_live_ms: elapsed_ms(timeline.replayed_ns, timeline.live_ns),
            protected_ms: elapsed_ms(killed_ns, timeline.joined_ns),
            pause_ms: ns_to_ms(new_primary.copy.pause.max_ns),
            pause_p99_ms: ns_to_ms(new_primary.copy.pause.p99_ns),
            copy_work_ms: ns_to_ms(new_primary.copy.work_max_ns),
            live_ns: timeline.live_ns,
            ..Self::default()
        }
    }
}

/// The demo's result.
#[derive(Clone, PartialEq, Debug, Default, Serialize)]
pub struct DemoReport {
    /// The failed checks. Empty if the demo has passed.
    pub faults: Vec<String>,
    /// Seconds from the start until the first reply.
    pub boot_s: f64,
    /// One entry per failover.
    pub failovers: Vec<Failover>,
    /// The number of completed requests.
    pub requests: usize,
    /// The median request latency.
    pub request_ms_p50: f64,
    /// Requests per second while the workload was protected, and during the join of a new backup.
    pub requests_per_s: [f64; 2],
    /// The longest time between two replies while the workload was protected, and during the join of a new
    /// backup.
    pub gap_ms: [f64; 2],
    /// The log's bandwidth until the first failover.
    pub log_mbit_s: f64,
    /// The backup's largest lag until the first failover.
    pub lag_max_ms: f64,
    /// The number of outputs that were released until the first failover.
    pub outputs: u64,
    /// How long those outputs waited for the backup's acknowledgement: median, 99th percentile and maximum.
    pub held_ms: [f64; 3],
    /// The number of state digests that matched between the replicas.
    pub digests_agreed: u64,
    /// The number of acknowledged disk writes.
    pub writes: usize,
    /// The number of acknowledged disk writes that were lost.
    pub lost: usize,
    /// The number of replies that are inconsistent with earlier replies.
    pub contradicted: usize,
}

impl DemoReport {
    /// Checks the observations. `failovers` must be in order, and only the counter client may have changed the counter.
    pub fn new(observations: &Observations, failovers: Vec<Failover>) -> Self {
        let mut report = Self { failovers, ..Self::default() };
        let exchanges = &observations.exchanges;
        let mut expected = 0;
        for exchange in exchanges {
            expected += u64::from(exchange.increments);
            if exchange.value != expected {
                report.contradicted += 1;
                if report.contradicted == 1 {
                    report.faults.push(format!("a reply has the value {}, expected {expected}", exchange.value));
                }
                expected = exchange.value;
            }
        }
        report.requests = exchanges.len();
        for pair in exchanges.windows(2) {
            let from = pair[0].replied_ns;
            let to = pair[1].replied_ns;
            let overlaps_failover = |f: &&mut Failover| to >= f.killed_ns && from < f.protected_ns;
            let longest = match report.failovers.iter_mut().find(overlaps_failover) {
                Some(failover) if from < failover.live_ns => &mut failover.gap_ms,
                Some(_) => &mut report.gap_ms[1],
                None => &mut report.gap_ms[0],
            };
            *longest = longest.max(ns_to_ms(to.saturating_sub(from)));
        }
        for failover in &mut report.failovers {
            let next = exchanges.iter().find(|e| e.replied_ns >= failover.live_ns);
            match next {
                Some(next) if failover.live_ns > 0 => failover.resume_ms = ns_to_ms(next.replied_ns - failover.live_ns),
                _ => report.faults.push(format!("no reply after {}", failover.killed)),
            }
        }
        report.requests_per_s = report.request_rates(exchanges);
        let mut latencies_ns: Vec<u64> = exchanges.iter().map(|e| e.replied_ns - e.sent_ns).collect();
        latencies_ns.sort_unstable();
        report.request_ms_p50 = ns_to_ms(latencies_ns.get(latencies_ns.len() / 2).copied().unwrap_or(0));
        report.writes = observations.acknowledged_writes;
        report.lost = observations.lost_writes;
        if observations.lost_writes > 0 {
            report.faults.push(format!(
                "{} of {} acknowledged writes are lost",
                observations.lost_writes, observations.acknowledged_writes
            ));
        }
        if observations.acknowledged_writes == 0 {
            report.faults.push("no write was acknowledged".into());
        }
        report
    }

    /// Computes [`Self::requests_per_s`].
    fn request_rates(&self, exchanges: &[Exchange]) -> [f64; 2] {
        let start = exchanges.first().map_or(0, |first| first.sent_ns);
        let end = exchanges.last().map_or(0, |last| last.replied_ns);
        let starts = [start].into_iter().chain(self.failovers.iter().map(|f| f.protected_ns));
        let protected = starts.zip(self.failovers.iter().map(|f| f.killed_ns).chain([end]));
        let joining = self.failovers.iter().map(|f| (f.live_ns, f.protected_ns));
        [protected.collect::<Vec<_>>(), joining.collect()].map(|spans| {
            let replies_in = |(from, to): &(u64, u64)| {
                let before = |at: u64| exchanges.partition_point(|e| e.replied_ns < at);
                before(*to).saturating_sub(before(*from))
            };
            let ns: u64 = spans.iter().map(|(from, to)| to.saturating_sub(*from)).sum();
            spans.iter().map(replies_in).sum::<usize>() as f64 * 1e9 / ns.max(1) as f64
        })
    }

    /// Adds the statistics of the first primary, taken just before it was killed.
    pub fn with_primary_stats(mut self, primary: &ReplicaStatus) -> Self {
        let killed_ns = self.failovers.first().map_or(0, |first| first.killed_ns);
        let run_s = killed_ns.saturating_sub(primary.timeline.started_ns) as f64 / 1e9;
        self.log_mbit_s = primary.log.sent_bytes as f64 * 8.0 / 1e6 / run_s.max(0.001);
        self.lag_max_ms = ns_to_ms(primary.log.lag_max_ns);
        self.outputs = primary.outputs.released;
        let hold = primary.outputs.hold;
        self.held_ms = [hold.p50_ns, hold.p99_ns, hold.max_ns].map(ns_to_ms);
        self
    }
}

fn ns_to_ms(ns: u64) -> f64 {
    ns as f64 / 1e6
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Creates replies at 5, 15, 25, … ms.
    fn observations(values: &[(u64, bool)]) -> Observations {
        let exchange = |(i, &(value, increments)): (usize, &(u64, bool))| {
            let at = 10_000_000 * i as u64;
            Exchange { sent_ns: at, replied_ns: at + 5_000_000, value, increments }
        };
        Observations {
            exchanges: values.iter().enumerate().map(exchange).collect(),
            acknowledged_writes: 5,
            lost_writes: 0,
        }
    }

    fn failover(killed: u64, live: u64, protected: u64) -> Failover {
        let [killed_ns, live_ns, protected_ns] = [killed, live, protected].map(|ms| ms * 1_000_000);
        Failover { killed_ns, live_ns, protected_ns, ..Failover::default() }
    }

    #[test]
    fn valid_history_passes_and_gaps_are_attributed() {
        let mut observations = observations(&[(1, true), (1, false), (2, true), (3, true), (4, true)]);
        for exchange in observations.exchanges[2..].iter_mut() {
            exchange.replied_ns += 30_000_000;
        }
        observations.exchanges[4].replied_ns += 7_000_000;
        let report = DemoReport::new(&observations, vec![failover(16, 50, 60)]);
        assert!(report.faults.is_empty(), "{:?}", report.faults);
        assert_eq!((report.failovers[0].gap_ms, report.failovers[0].resume_ms), (40.0, 5.0));
        assert_eq!(report.gap_ms, [17.0, 10.0]);
        // Three replies in 16 + 22 ms of protection, and one in the 10 ms of the join.
        assert_eq!(report.requests_per_s.map(f64::round), [79.0, 100.0]);
    }

    #[test]
    fn repeated_or_skipped_values_fail() {
        for bad in [[(1, true), (1, true)], [(2, true), (3, true)], [(1, true), (0, false)]] {
            assert_eq!(DemoReport::new(&observations(&bad), vec![]).contradicted, 1, "{bad:?}");
        }
    }

    #[test]
    fn lost_write_and_missing_reply_fail() {
        let report =
            DemoReport::new(&Observations { lost_writes: 1, ..observations(&[(1, true)]) }, vec![failover(7, 9, 12)]);
        assert!(report.faults[0].contains("no reply"), "{:?}", report.faults);
        assert!(report.faults[1].contains("1 of 5"), "{:?}", report.faults);
    }
}
