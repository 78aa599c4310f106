//! Puts a service under load, and injects a fault in the middle.
//!
//! One client increments a counter over a single connection. Every response must be the previous one plus one, which
//! shows that none is lost or repeated.

use super::connection::Connection;
use super::services::Service;
use crate::common::Process;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::{Duration, Instant};

/// The timeout of every wait. It allows for a busy host.
pub const TIMEOUT: Duration = Duration::from_secs(600);
/// The pause between requests after [`Service::min_responses`], which leaves the CPU to the background clients.
const IDLE_INTERVAL: Duration = Duration::from_millis(20);

/// The state that the clients of a service share.
pub struct LoadState {
    pub address: SocketAddr,
    /// The background clients are in the middle of their work.
    is_ready_for_fault: AtomicBool,
    fault_happened: AtomicBool,
    last_count: AtomicU64,
}

impl LoadState {
    /// Allows the fault, and returns whether it has happened.
    pub fn allow_fault(&self) -> bool {
        self.is_ready_for_fault.store(true, SeqCst);
        self.fault_happened.load(SeqCst)
    }

    /// Returns the counter's last acknowledged value.
    pub fn last_count(&self) -> u64 {
        self.last_count.load(SeqCst)
    }
}

pub fn wait_for<T>(description: &str, mut ready: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        if let Some(value) = ready() {
            return value;
        }
        assert!(start.elapsed() < TIMEOUT, "timed out after {TIMEOUT:?} waiting until {description}");
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// The result of a load test.
pub struct LoadResult {
    /// The number of responses before and after the fault.
    pub responses: [u64; 2],
    /// The longest wait for a response after the fault.
    pub longest_wait: Duration,
    pub background: String,
}

/// Loads the service that `process` runs, and calls `fault` once in the middle.
pub fn run_load_test(
    service: &Service,
    address: SocketAddr,
    process: &mut Process,
    fault: impl FnOnce(&Process) + Send,
) -> LoadResult {
    let (mut connection, first) = wait_for("the service responds", || {
        assert!(process.is_running(), "the service has exited");
        let mut connection = Connection::open(address)?;
        (service.handshake)(&mut connection)?;
        (service.increment)(&mut connection).map(|first| (connection, first))
    });
    let state =
        LoadState { address, is_ready_for_fault: false.into(), fault_happened: false.into(), last_count: first.into() };
    let state = std::sync::Arc::new(state);
    let background = service.background;
    let shared = state.clone();
    let background_thread = std::thread::spawn(move || background(&shared));
    let mut count_until = |should_stop: &dyn Fn(u64) -> bool| {
        let mut responses = 0;
        let mut longest = Duration::ZERO;
        while !should_stop(responses) {
            let sent_at = Instant::now();
            assert_eq!((service.increment)(&mut connection), Some(state.last_count() + 1));
            state.last_count.fetch_add(1, SeqCst);
            responses += 1;
            longest = longest.max(sent_at.elapsed());
            if responses > service.min_responses {
                std::thread::sleep(IDLE_INTERVAL);
            }
        }
        (responses, longest)
    };
    let (before, _) = count_until(&|n| {
        n >= service.min_responses && (state.is_ready_for_fault.load(SeqCst) || background_thread.is_finished())
    });
    // The fault comes from another thread, so it can hit any phase of a request.
    let (during, longest_wait) = std::thread::scope(|scope| {
        let fault = scope.spawn(|| fault(process));
        count_until(&|_| fault.is_finished())
    });
    state.fault_happened.store(true, SeqCst);
    let (after, longest) = count_until(&|n| n >= service.min_responses && background_thread.is_finished());
    let background = background_thread.join().expect("the background clients succeed");
    LoadResult { responses: [before, during + after], longest_wait: longest_wait.max(longest), background }
}
