//! What the clients saw, and whether it is a history that one machine which never died could have made.

use super::clients::Seen;
use pollux_api::ReplicaStatus;
use serde::Serialize;

/// One request and its reply, in `CLOCK_MONOTONIC` nanoseconds.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Exchange {
    /// When the request left.
    pub sent_ns: u64,
    /// When the reply came.
    pub replied_ns: u64,
    /// The counter's value in the reply.
    pub value: u64,
    /// Whether the request incremented the counter, or read it.
    pub increments: bool,
}

/// One death of a host, and what came of it. Times in milliseconds.
#[derive(Clone, PartialEq, Debug, Default, Serialize)]
pub struct Failover {
    /// The host and its fault, such as `host1 killed`.
    pub killed: String,
    /// When, host nanoseconds.
    pub killed_ns: u64,
    /// When the VM had a new backup, host nanoseconds.
    pub protected_ns: u64,
    /// Longest time between two replies from the kill until the first one of the survivor.
    pub gap_ms: f64,
    /// Kill to suspicion.
    pub detect_ms: f64,
    /// Suspicion to the arbiter's answer.
    pub arbiter_ms: f64,
    /// Arbiter's answer to the log's end.
    pub replay_ms: f64,
    /// Log's end to live.
    pub go_live_ms: f64,
    /// Live to the client's next reply.
    pub resume_ms: f64,
    /// Kill until the VM had a new backup.
    pub protected_ms: f64,
    /// Longest that the guest stood still at one time while it was copied for that backup.
    pub pause_ms: f64,
    /// The 99th percentile of all the times that it did.
    pub pause_p99_ms: f64,
    /// What of it was work for the copy; the rest is other processes' work.
    pub copy_work_ms: f64,
    /// When the survivor was live, host nanoseconds.
    live_ns: u64,
}

impl Failover {
    /// What the survivor says, once it is protected again.
    pub fn new(killed: &str, killed_ns: u64, survivor: &ReplicaStatus) -> Self {
        let t = survivor.timeline;
        let between = |from: u64, to: u64| ms(to.saturating_sub(from));
        Self {
            killed: killed.into(),
            killed_ns,
            protected_ns: t.joined_ns,
            detect_ms: between(killed_ns, t.suspected_ns),
            arbiter_ms: between(t.suspected_ns, t.won_ns),
            replay_ms: between(t.won_ns, t.replayed_ns),
            go_live_ms: between(t.replayed_ns, t.live_ns),
            protected_ms: between(killed_ns, t.joined_ns),
            pause_ms: ms(survivor.copy.pause.max_ns),
            pause_p99_ms: ms(survivor.copy.pause.p99_ns),
            copy_work_ms: ms(survivor.copy.work_max_ns),
            live_ns: t.live_ns,
            ..Self::default()
        }
    }
}

/// The demo's result.
#[derive(Clone, PartialEq, Debug, Default, Serialize)]
pub struct Verdict {
    /// What is wrong; empty if the history is right.
    pub faults: Vec<String>,
    /// Start to first answer, seconds.
    pub boot_s: f64,
    /// Each death of a host.
    pub failovers: Vec<Failover>,
    /// Requests answered.
    pub requests: usize,
    /// Median time of a request, milliseconds.
    pub request_ms_p50: f64,
    /// Requests a second, while the VM was protected and while it was copied for a new backup.
    pub requests_per_s: [f64; 2],
    /// Longest time between two replies while the VM was protected, and while it was copied, milliseconds.
    pub gap_ms: [f64; 2],
    /// Log from primary to backup, Mbit/s, until the first kill.
    pub log_mbit_s: f64,
    /// Largest execution lag until then, milliseconds.
    pub lag_max_ms: f64,
    /// Outputs released by then.
    pub outputs: u64,
    /// How long outputs were held until then: median, 99th percentile, maximum, milliseconds.
    pub held_ms: [f64; 3],
    /// State digests of two sides compared equal.
    pub digests_agreed: u64,
    /// Acknowledged disk writes.
    pub writes: usize,
    /// Acknowledged disk writes that are gone.
    pub lost: usize,
    /// Replies that contradict an earlier one.
    pub contradicted: usize,
}

impl Verdict {
    /// Judges what was seen through these failovers, in their order. The counting client was the only one to count.
    pub fn new(seen: &Seen, failovers: Vec<Failover>) -> Self {
        let mut verdict = Self { failovers, ..Self::default() };
        let exchanges = &seen.exchanges;
        let mut expected = 0;
        for exchange in exchanges {
            expected += u64::from(exchange.increments);
            if exchange.value != expected {
                verdict.contradicted += 1;
                if verdict.contradicted == 1 {
                    verdict.faults.push(format!("a reply says {} where {expected} is right", exchange.value));
                }
                expected = exchange.value;
            }
        }
        verdict.requests = exchanges.len();
        for pair in exchanges.windows(2) {
            let (from, to) = (pair[0].replied_ns, pair[1].replied_ns);
            let during = |f: &&mut Failover| to >= f.killed_ns && from < f.protected_ns;
            let longest = match verdict.failovers.iter_mut().find(during) {
                Some(failover) if from < failover.live_ns => &mut failover.gap_ms,
                Some(_) => &mut verdict.gap_ms[1],
                None => &mut verdict.gap_ms[0],
            };
            *longest = longest.max(ms(to.saturating_sub(from)));
        }
        for failover in &mut verdict.failovers {
            let next = exchanges.iter().find(|e| e.replied_ns >= failover.live_ns);
            match next.filter(|_| failover.live_ns > 0) {
                Some(next) => failover.resume_ms = ms(next.replied_ns - failover.live_ns),
                None => verdict.faults.push(format!("no reply after {}", failover.killed)),
            }
        }
        verdict.requests_per_s = verdict.rates(exchanges);
        let mut times: Vec<u64> = exchanges.iter().map(|e| e.replied_ns - e.sent_ns).collect();
        times.sort_unstable();
        verdict.request_ms_p50 = ms(times.get(times.len() / 2).copied().unwrap_or(0));
        (verdict.writes, verdict.lost) = (seen.written, seen.lost);
        if seen.lost > 0 {
            verdict.faults.push(format!("{} of {} acknowledged writes are lost", seen.lost, seen.written));
        }
        if seen.written == 0 {
            verdict.faults.push("no write was acknowledged".into());
        }
        verdict
    }

    /// See [`Self::requests_per_s`].
    fn rates(&self, exchanges: &[Exchange]) -> [f64; 2] {
        let begun = exchanges.first().map_or(0, |first| first.sent_ns);
        let ended = exchanges.last().map_or(0, |last| last.replied_ns);
        let starts = [begun].into_iter().chain(self.failovers.iter().map(|f| f.protected_ns));
        let protected = starts.zip(self.failovers.iter().map(|f| f.killed_ns).chain([ended]));
        let cloned = self.failovers.iter().map(|f| (f.live_ns, f.protected_ns));
        [protected.collect::<Vec<_>>(), cloned.collect()].map(|spans| {
            let answered = |(from, to): &(u64, u64)| {
                let before = |at: u64| exchanges.partition_point(|e| e.replied_ns < at);
                before(*to).saturating_sub(before(*from))
            };
            let ns: u64 = spans.iter().map(|(from, to)| to.saturating_sub(*from)).sum();
            spans.iter().map(answered).sum::<usize>() as f64 * 1e9 / ns.max(1) as f64
        })
    }

    /// Adds what the first primary said of itself right before it was killed.
    pub fn with_primary(mut self, primary: &ReplicaStatus) -> Self {
        let killed_ns = self.failovers.first().map_or(0, |first| first.killed_ns);
        let run_s = killed_ns.saturating_sub(primary.timeline.started_ns) as f64 / 1e9;
        self.log_mbit_s = primary.log.sent_bytes as f64 * 8.0 / 1e6 / run_s.max(0.001);
        self.lag_max_ms = ms(primary.log.lag_max_ns);
        self.outputs = primary.outputs.released;
        let hold = primary.outputs.hold;
        self.held_ms = [hold.p50_ns, hold.p99_ns, hold.max_ns].map(ms);
        self
    }
}

fn ms(ns: u64) -> f64 {
    ns as f64 / 1e6
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A reply at 5, 15, 25, …
    fn seen(values: &[(u64, bool)]) -> Seen {
        let exchange = |(i, &(value, increments)): (usize, &(u64, bool))| {
            let at = 10_000_000 * i as u64;
            Exchange { sent_ns: at, replied_ns: at + 5_000_000, value, increments }
        };
        Seen { exchanges: values.iter().enumerate().map(exchange).collect(), written: 5, lost: 0 }
    }

    fn failover(killed: u64, live: u64, protected: u64) -> Failover {
        let [killed_ns, live_ns, protected_ns] = [killed, live, protected].map(|ms| ms * 1_000_000);
        Failover { killed_ns, live_ns, protected_ns, ..Failover::default() }
    }

    #[test]
    fn a_counter_that_counts_is_right_and_each_gap_belongs_to_the_death_around_it() {
        let mut seen = seen(&[(1, true), (1, false), (2, true), (3, true), (4, true)]);
        seen.exchanges[2..].iter_mut().for_each(|late| late.replied_ns += 30_000_000);
        seen.exchanges[4].replied_ns += 7_000_000;
        let verdict = Verdict::new(&seen, vec![failover(16, 50, 60)]);
        assert!(verdict.faults.is_empty(), "{:?}", verdict.faults);
        assert_eq!((verdict.failovers[0].gap_ms, verdict.failovers[0].resume_ms), (40.0, 5.0));
        assert_eq!(verdict.gap_ms, [17.0, 10.0]);
        // Three replies in 16 and 22 ms; one in the 10 ms of the copy.
        assert_eq!(verdict.requests_per_s.map(f64::round), [79.0, 100.0]);
    }

    #[test]
    fn a_counter_that_forgets_repeats_or_skips_is_wrong() {
        for bad in [[(1, true), (1, true)], [(2, true), (3, true)], [(1, true), (0, false)]] {
            assert_eq!(Verdict::new(&seen(&bad), vec![]).contradicted, 1, "{bad:?}");
        }
    }

    #[test]
    fn a_lost_write_is_a_fault_and_so_is_silence_after_a_death() {
        let verdict = Verdict::new(&Seen { lost: 1, ..seen(&[(1, true)]) }, vec![failover(7, 9, 12)]);
        assert!(verdict.faults[0].contains("no reply"), "{:?}", verdict.faults);
        assert!(verdict.faults[1].contains("1 of 5"), "{:?}", verdict.faults);
    }
}
