//! Who asks the arbiter while a VM runs: a thread of its own, for any arbiter.
//!
//! Every call may hang on a dead server. The thread therefore answers through an event, and the protocol takes no answer
//! for "unreachable: wait".

use pollux_arbiter::{Arbiter, Claim, Decision, Secret};
use pollux_protocol::Verdict;
use pollux_replica::Event;
use pollux_types::Generation;
use std::fmt::{self, Debug, Display};
use std::io;
use std::sync::mpsc::{Sender, channel};
use std::time::{Duration, Instant};

/// Who claims, and what it knows of who held the VM before.
#[derive(Clone, Debug)]
pub(crate) struct Claimant {
    /// The VM.
    pub vm: String,
    /// Who.
    pub holder: String,
    /// What its claims hold.
    pub secret: Secret,
    /// Generations whose holders it knows.
    pub known: Vec<(Generation, String)>,
}

impl Claimant {
    /// The claim on `generation`; `None` if it does not know who holds the one before. Whoever was last known to hold the VM
    /// may have won further ones: the arbiter compares.
    fn claim(&self, generation: Generation) -> Option<Claim> {
        let (_, before) = self.known.iter().rfind(|(known, _)| *known < generation)?;
        let (vm, holder, after) = (self.vm.clone(), self.holder.clone(), Some(before.clone()));
        Some(Claim { vm, generation, holder, after, secret: self.secret })
    }

    /// A thread that claims what it is sent, and answers through `events`, so that an arbiter that hangs does not hang
    /// the VM.
    pub(crate) fn spawn<A>(mut self, mut arbiter: A, events: Sender<Event>) -> io::Result<Sender<Generation>>
    where
        A: Arbiter<Error: Display> + Send + 'static,
    {
        let (claims, inbox) = channel::<Generation>();
        std::thread::Builder::new().name("arbiter".into()).spawn(move || {
            while let Ok(generation) = inbox.recv() {
                let verdict = self.ask(&mut arbiter, generation);
                if verdict == Verdict::Won {
                    self.known.push((generation, self.holder.clone()));
                }
                tracing::info!(%generation, ?verdict, "the arbiter has answered");
                if events.send(Event::Verdict(generation, verdict)).is_err() {
                    return;
                }
            }
        })?;
        Ok(claims)
    }

    fn ask(&self, arbiter: &mut impl Arbiter<Error: Display>, generation: Generation) -> Verdict {
        let Some(claim) = self.claim(generation) else {
            tracing::error!(%generation, "nothing is known of who holds the generation before: not claimed");
            return Verdict::Unreachable;
        };
        match arbiter.claim(&claim) {
            Ok(Decision::Won) => Verdict::Won,
            Ok(Decision::Lost { .. }) => Verdict::Lost,
            Ok(Decision::Elsewhere) => Verdict::Unreachable,
            Err(error) => {
                tracing::warn!(%error, "the arbiter cannot be reached: waiting");
                Verdict::Unreachable
            }
        }
    }
}

/// Finds out whether the arbiter answers, before somebody makes the VM hang on that.
pub(crate) struct Probe(pub(crate) Box<dyn FnMut() -> Result<(), String> + Send>);

impl Probe {
    /// By asking for the newest claim on this VM.
    pub(crate) fn of<A>(mut arbiter: A, vm: String) -> Self
    where
        A: Arbiter<Error: Display> + Send + 'static,
    {
        Self(Box::new(move || arbiter.newest(&vm).map(drop).map_err(|error| error.to_string())))
    }

    /// It has to answer within `patience`; a call that hangs holds the caller all the same.
    pub(crate) fn ask(&mut self, patience: Duration) -> Result<(), String> {
        let begun = Instant::now();
        let answered = (self.0)();
        if begun.elapsed() > patience { Err(format!("it took more than {patience:?}")) } else { answered }
    }
}

impl Debug for Probe {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Probe")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_arbiter::Ledger;

    #[test]
    fn a_claimant_wins_what_follows_its_own_and_is_told_whatever_keeps_the_claims() {
        let mut ledger = Ledger::default();
        let (vm, holder, secret) = ("vm".to_owned(), "a".to_owned(), Secret([1; 32]));
        let first =
            Claim { vm: vm.clone(), generation: Generation(1), holder: holder.clone(), after: None, secret };
        assert_eq!(ledger.claim(&first), Ok(Decision::Won));
        let known = vec![(Generation(1), holder.clone())];
        let (events, answers) = channel();
        let claims = Claimant { vm, holder, secret, known }.spawn(ledger, events).expect("a thread");
        let ask = |generation| {
            claims.send(Generation(generation)).expect("it listens");
            answers.recv().expect("it answers")
        };
        assert!(matches!(ask(2), Event::Verdict(Generation(2), Verdict::Won)));
        assert!(
            matches!(ask(3), Event::Verdict(Generation(3), Verdict::Won)),
            "it knows who holds the second"
        );
        assert!(
            matches!(ask(7), Event::Verdict(Generation(7), Verdict::Unreachable)),
            "it does not know the sixth"
        );
    }
}
