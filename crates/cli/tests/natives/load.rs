//! Clients at work on a program, wherever it runs, with something done to it in the middle.
//!
//! Every answer must be the one before it plus one, over one connection that is never made anew: so none may be lost,
//! repeated, or of another course of things.

use super::line::Line;
use super::services::Service;
use crate::common::Process;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::{Duration, Instant};

/// For whatever is waited for, on a busy host.
pub const TIMEOUT: Duration = Duration::from_secs(600);
/// Answers before the fault, and after it, at least.
const ANSWERS: u64 = 200;
/// Between two questions beyond these: the other clients are to have the processor.
const REST: Duration = Duration::from_millis(20);

/// What the clients of a program know of each other.
pub struct Course {
    pub at: SocketAddr,
    /// The other clients are in the middle of their work.
    is_amid: AtomicBool,
    is_hit: AtomicBool,
    last: AtomicU64,
}

impl Course {
    /// Lets the fault happen, and says whether it has.
    pub fn allow_fault(&self) -> bool {
        self.is_amid.store(true, SeqCst);
        self.is_hit.load(SeqCst)
    }

    /// The last number that was answered.
    pub fn last(&self) -> u64 {
        self.last.load(SeqCst)
    }
}

pub fn wait_for<T>(what: &str, mut ready: impl FnMut() -> Option<T>) -> T {
    let begun = Instant::now();
    loop {
        if let Some(value) = ready() {
            return value;
        }
        assert!(begun.elapsed() < TIMEOUT, "not within {TIMEOUT:?}: {what}");
        std::thread::sleep(Duration::from_millis(100));
    }
}

/// What the clients have seen.
pub struct Seen {
    /// Before the fault, and from it on.
    pub answers: [u64; 2],
    /// The longest wait for one from the fault on.
    pub gap: Duration,
    pub beside: String,
}

/// Loads the program that `process` runs.
pub fn load(service: &Service, at: SocketAddr, process: &mut Process, fault: fn(&Process)) -> Seen {
    let (mut line, first) = wait_for("the program answers", || {
        assert!(process.is_running(), "the program has ended");
        let mut line = Line::open(at)?;
        (service.greet)(&mut line)?;
        (service.count)(&mut line).map(|first| (line, first))
    });
    let course = Course { at, is_amid: false.into(), is_hit: false.into(), last: first.into() };
    let (course, beside) = (std::sync::Arc::new(course), service.beside);
    let shared = course.clone();
    let others = std::thread::spawn(move || beside(&shared));
    let mut count_until = |is_enough: &dyn Fn(u64) -> bool| {
        let (mut counted, mut longest) = (0, Duration::ZERO);
        while !is_enough(counted) {
            let asked = Instant::now();
            assert_eq!((service.count)(&mut line), Some(course.last() + 1));
            course.last.fetch_add(1, SeqCst);
            (counted, longest) = (counted + 1, longest.max(asked.elapsed()));
            if counted > ANSWERS {
                std::thread::sleep(REST);
            }
        }
        (counted, longest)
    };
    let (before, _) = count_until(&|n| n >= ANSWERS && (course.is_amid.load(SeqCst) || others.is_finished()));
    // From a thread, so that it falls wherever a request happens to be.
    let (during, gap) = std::thread::scope(|scope| {
        let fault = scope.spawn(|| fault(process));
        count_until(&|_| fault.is_finished())
    });
    course.is_hit.store(true, SeqCst);
    let (after, longest) = count_until(&|n| n >= ANSWERS && others.is_finished());
    let beside = others.join().expect("the other clients are content");
    Seen { answers: [before, during + after], gap: gap.max(longest), beside }
}
