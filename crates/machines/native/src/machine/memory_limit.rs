//! The primary's decisions about memory: measurements, and which process to kill at the limit.
//!
//! Source: Linux, `Documentation/admin-guide/cgroup-v2.rst`, `memory.max`.

use super::*;
use crate::memory_usage::Victim;
use crate::preemption::{BASE_STATE_BYTES, max_state_bytes};

const CHECK_INTERVAL: Duration = Duration::from_millis(5);
/// After this many kills within `KILL_WINDOW`, as in a fork bomb, the whole workload is killed.
const MAX_KILLS: usize = 64;
const KILL_WINDOW: Duration = Duration::from_secs(60);

impl NativeMachine {
    /// Records the overhead that the guest process reports, up to the memory size each for files and mapped files, twice
    /// that for connections, and the incoming preemption state.
    pub(super) fn set_system_bytes(&mut self, bytes: u64) {
        self.system_bytes =
            bytes.min(self.libos_config.max_memory.saturating_mul(4).saturating_add(4 * BASE_STATE_BYTES));
    }

    /// Returns the memory that programs use, not counting the library OS.
    pub(super) fn used_bytes(&self) -> u64 {
        self.allocated_bytes().saturating_sub(self.system_bytes)
    }

    /// Returns the measurement that the guest waits for, if any.
    pub(super) fn measure_memory(&mut self) -> Option<Input> {
        let resident_bytes = self.report.memory_request?.space.map_or(0, |space| self.resident_bytes(space));
        Some(MemoryEvent::Measured { used_bytes: self.used_bytes(), resident_bytes }.to_input())
    }

    fn resident_bytes(&mut self, space: u32) -> u64 {
        let started = Instant::now();
        if let Some(bytes) = self.resident_sizes.get(space, started) {
            return bytes;
        }
        let GuestResponse::ResidentSize(bytes) = self.round_trip(&GuestRequest::ResidentSize { space }) else {
            self.pool.abort("unexpected response")
        };
        // A busy host makes a small measurement slow too, so the size bounds the estimate.
        let cost = started.elapsed().min(Duration::from_nanos(bytes / 64));
        self.resident_sizes.insert(space, bytes, cost, Instant::now());
        bytes
    }

    /// Returns the next input that brings the guest back under its memory limit, if it exceeds the limit.
    pub(super) fn enforce_memory_limit(&mut self, now: Instant) -> Option<Input> {
        if now < self.next_memory_check || self.report.reason == RunnerStop::Halted {
            return None;
        }
        self.next_memory_check = now + CHECK_INTERVAL;
        self.pool.check();
        // A snapshot in progress retains overwritten and unmapped pages.
        let can_restart_cow = self.is_sending_checkpoints() && !self.has_cow_reader();
        let limit = match self.pool.cow.is_some() && !can_restart_cow {
            true => self.libos_config.max_memory.saturating_mul(3).saturating_add(self.system_bytes),
            false => self.libos_config.max_memory,
        };
        self.is_over_memory_limit = self.used_bytes() > limit;
        // The victim may be detached, and must have stopped before its memory is freed.
        if !self.is_over_memory_limit
            || self.has_background_threads()
            || self.inputs.last() == Some(&MemoryEvent::KillAll.to_input())
        {
            return None;
        }
        if can_restart_cow {
            // The pages that are retained for the next checkpoint must not count.
            self.restart_cow();
            if self.used_bytes() <= limit {
                return None;
            }
        }
        let inputs = self.take_inputs();
        let GuestResponse::Victim { victim, system_bytes } = self.round_trip(&GuestRequest::ChooseVictim { inputs })
        else {
            self.pool.abort("unexpected response")
        };
        // The inputs may have killed a process already, or have grown the library OS.
        self.set_system_bytes(system_bytes);
        let used_bytes = self.used_bytes();
        if used_bytes <= limit {
            return None;
        }
        self.kill_times.retain(|&time| now - time < KILL_WINDOW);
        let is_hopeless = self.kill_times.len() >= MAX_KILLS;
        if let Some(input) = victim.filter(|_| !is_hopeless).and_then(|victim| self.kill(&victim)) {
            return Some(input);
        }
        // A running thread whose state is too large to log gets some room to reach its next syscall.
        (is_hopeless || used_bytes > limit + limit / 2).then(|| {
            self.log_kill("all processes");
            MemoryEvent::KillAll.to_input()
        })
    }

    /// Returns the first input that kills `victim`, or `None` if the running thread cannot be preempted.
    fn kill(&mut self, victim: &Victim) -> Option<Input> {
        let max_bytes = max_state_bytes(self.computations.time);
        if self.report.computation.is_some() && !victim.is_running {
            // Kill at the step boundary that follows.
            let event = self.begin_preemption(false, max_bytes)?;
            self.next_memory_check = Instant::now();
            return Some(event.to_input());
        }
        let input = match victim.is_running {
            true => self.begin_preemption(true, max_bytes)?.to_input(),
            false => MemoryEvent::Kill { space: victim.space }.to_input(),
        };
        self.kill_times.push(Instant::now());
        // Choosing a victim is slow, so the replication loop gets to send heartbeats before the next one.
        self.next_memory_check = Instant::now() + CHECK_INTERVAL;
        let name: String = victim.name.chars().filter(|character| !character.is_control()).take(16).collect();
        self.log_kill(&format!("process {} ({name})", victim.pid));
        Some(input)
    }

    fn log_kill(&self, what: &str) {
        let mib = self.libos_config.max_memory >> 20;
        tracing::error!("out of memory: killing {what}; the limit is {mib} MiB, and --memory raises it");
    }
}
