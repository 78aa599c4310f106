//! What an operator wants of a VM's protection, where whoever adds backups sees it at any time.

use crate::arbiter::Probe;
use pollux_arbiter::Secret;
use pollux_protocol::JoinEnd;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// What an operator may order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Order {
    /// Add this backup, sending no more than so many bytes a second.
    Add {
        /// HOST:PORT of a backup that waits.
        backup: String,
        /// The bound.
        bytes_per_s: Option<u64>,
        /// Who waits there wants a copy, and will not join; he knows the VM by this secret.
        snapshot: Option<Secret>,
    },
    /// Give up whoever is being added.
    Cancel,
    /// Add nobody by itself until a backup is ordered.
    Rest,
}

/// What an operator wants. It stands here and waits in no queue, so that whoever adds a backup sees it at any time, whatever
/// he is at.
#[derive(Clone, Debug, Default)]
pub struct Orders {
    wishes: Arc<Mutex<Wishes>>,
    /// There is something new in them, or the VM has another role.
    news: Arc<Condvar>,
    /// Whoever is being added is not wanted any more.
    pub(super) cancelled: Arc<AtomicBool>,
    /// Whoever is being added has caught up, and waits for the place of the backup that the VM has.
    pub(super) waits: Arc<AtomicBool>,
    /// Of the VM's arbiter.
    probe: Arc<Mutex<Option<Probe>>>,
    /// How it has ended with whoever was being added.
    joined: Arc<Mutex<Option<Result<(), JoinEnd>>>>,
}

/// A backup, the bound, and the secret if it is for a snapshot.
pub(super) type Wanted = (String, Option<u64>, Option<Secret>);

#[derive(Debug, Default)]
pub(super) struct Wishes {
    /// Somebody carries them out.
    pub(super) is_open: bool,
    /// The VM can have a backup: it has an arbiter.
    pub(super) may_join: bool,
    /// What is to be tried next.
    wanted: Option<Wanted>,
    /// Not looked at yet.
    has_news: bool,
    /// The VM is to run alone.
    rests: bool,
}

impl Orders {
    pub(super) fn wishes(&self) -> MutexGuard<'_, Wishes> {
        self.wishes.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// False: nobody takes them.
    #[must_use]
    pub fn give(&self, order: Order) -> bool {
        let mut wishes = self.wishes();
        let is_taken = wishes.is_open
            && (wishes.may_join || matches!(order, Order::Cancel | Order::Add { snapshot: Some(_), .. }));
        if is_taken {
            match order {
                Order::Add { backup, bytes_per_s, snapshot } => {
                    wishes.wanted = Some((backup, bytes_per_s, snapshot));
                    wishes.rests &= snapshot.is_some();
                }
                Order::Cancel => {
                    wishes.wanted = None;
                    self.cancelled.store(true, Ordering::Release);
                }
                Order::Rest => wishes.rests = true,
            }
        }
        drop(wishes);
        self.tell();
        is_taken
    }

    /// There is news: an order, or the VM has another role.
    pub(crate) fn tell(&self) {
        self.wishes().has_news = true;
        self.news.notify_all();
    }

    /// Until there is news, or for so long.
    pub(super) fn wait(&self, most: Duration) {
        let waited = self.news.wait_timeout_while(self.wishes(), most, |wishes| !wishes.has_news);
        waited.unwrap_or_else(PoisonError::into_inner).0.has_news = false;
    }

    /// Between two turns of the VM's thread.
    pub(crate) fn set_waits(&self, waits: bool) {
        self.waits.store(waits, Ordering::Release);
    }

    /// How the VM's own thread says that it has ended with whoever is being added; nothing until then.
    pub(crate) fn joined(&self) -> MutexGuard<'_, Option<Result<(), JoinEnd>>> {
        self.joined.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn set_probe(&self, probe: Probe) {
        *self.probe.lock().unwrap_or_else(PoisonError::into_inner) = Some(probe);
    }

    /// Whether the VM could go on alone: nothing leaves it until the arbiter has answered.
    pub(crate) fn ask_arbiter(&self, patience: Duration) -> Result<(), String> {
        let mut probe = self.probe.lock().unwrap_or_else(PoisonError::into_inner);
        probe.as_mut().map_or(Ok(()), |probe| probe.ask(patience))
    }

    /// What is to be tried now, if an operator has said so, and whether anything else may be. What was cancelled before is over.
    pub(super) fn take(&self) -> (Option<Wanted>, bool) {
        let mut wishes = self.wishes();
        self.cancelled.store(false, Ordering::Release);
        (wishes.wanted.take(), !wishes.rests)
    }

    pub(super) fn is_cancelled(&self) -> bool {
        self.cancelled.load(Ordering::Acquire)
    }
}
