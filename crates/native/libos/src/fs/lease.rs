//! File leases: the holder gets a signal, and time to react, before a conflicting `open` or `truncate` proceeds.
//!
//! Source: fcntl(2), "Leases".

use crate::abi::Errno;
use crate::context::{Context, Event};
use crate::fs::FileSystem;
use crate::ids::{FileId, Ino};
use crate::task::Tasks;
use crate::task::signal::Recipient;
use crate::wait_queue::WaitKey;
use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use linux_raw_sys::general::{CAP_LEASE, POLL_MSG, POLLIN, POLLMSG, POLLRDNORM};
use pollux_types::VirtTime;
use serde::{Deserialize, Serialize};

/// How long a holder may take to give way (`/proc/sys/fs/lease-break-time`).
const BREAK_TIME_NS: u64 = 45_000_000_000;

/// In order of strength.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(crate) enum LeaseKind {
    None,
    Read,
    Write,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Lease {
    kind: LeaseKind,
    /// The kind that the holder must fall back to, and by when.
    breaking: Option<(LeaseKind, VirtTime)>,
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Leases(BTreeMap<(Ino, FileId), Lease>);

impl Leases {
    /// `F_GETLEASE`. During a break, returns the kind that the holder must fall back to.
    pub(crate) fn get(&self, ino: Ino, file: FileId) -> LeaseKind {
        self.0
            .get(&(ino, file))
            .map_or(LeaseKind::None, |lease| lease.breaking.map_or(lease.kind, |breaking| breaking.0))
    }

    fn of(&self, ino: Ino) -> Vec<(FileId, Lease)> {
        self.0.range((ino, FileId::MIN)..=(ino, FileId::MAX)).map(|(key, &lease)| (key.1, lease)).collect()
    }
}

impl FileSystem {
    /// `F_SETLEASE`. Fails with `EAGAIN` if the file is open in a way that conflicts with the lease.
    pub(crate) fn set_lease(
        &mut self,
        context: &mut Context,
        tasks: &Tasks,
        pid: u32,
        ino: Ino,
        (fd, file): (i32, FileId),
        kind: LeaseKind,
    ) -> Result<(), Errno> {
        let who = tasks.credentials_of(pid)?;
        if who.uid().fs != self.vfs.get(ino)?.uid && !who.has(CAP_LEASE) {
            return Err(Errno::EACCES);
        }
        if kind == LeaseKind::None {
            return if self.drop_lease(context, ino, file) { Ok(()) } else { Err(Errno::EAGAIN) };
        }
        let users = self.vfs.usage.of(ino);
        let conflicts = if kind == LeaseKind::Write { users.open_files > 1 } else { users.open_writers > 0 };
        let is_breaking = |(other, lease): &(FileId, Lease)| *other != file && lease.breaking.is_some();
        if conflicts || self.files.leases.of(ino).iter().any(is_breaking) {
            return Err(Errno::EAGAIN);
        }
        let sender = who.uid();
        let lease = self.files.leases.0.entry((ino, file)).or_insert(Lease { kind, breaking: None });
        *lease = Lease { kind, breaking: lease.breaking.filter(|&(required, _)| kind > required) };
        let owner = self.files.signal_owners.get_mut(file);
        owner.fd = fd;
        owner.recipient.get_or_insert((Recipient::Process(pid), sender));
        context.wake_all(WaitKey::Lease(ino));
        Ok(())
    }

    /// Returns whether the open file held a lease.
    pub(super) fn drop_lease(&mut self, context: &mut Context, ino: Ino, file: FileId) -> bool {
        let existed = self.files.leases.0.remove(&(ino, file)).is_some();
        if existed {
            context.wake_all(WaitKey::Lease(ino));
        }
        existed
    }

    /// Breaks the leases that conflict with opening a file. Returns until when the caller must wait for their holders.
    pub(crate) fn break_leases(&mut self, context: &mut Context, ino: Ino, writes: bool) -> Option<VirtTime> {
        let allowed = if writes { LeaseKind::None } else { LeaseKind::Read };
        let mut latest = None;
        for (file, mut lease) in self.files.leases.of(ino).into_iter().filter(|(_, lease)| lease.kind > allowed) {
            match lease.breaking {
                Some((required, deadline)) if required <= allowed && deadline <= context.now => {
                    lease = Lease { kind: required, breaking: None }
                }
                Some((required, _)) if required <= allowed => {}
                _ => {
                    lease.breaking = Some((allowed, VirtTime(context.now.0.saturating_add(BREAK_TIME_NS))));
                    context.emit(Event::IoSignal { file, code: POLL_MSG, band: POLLIN | POLLRDNORM | POLLMSG });
                }
            }
            latest = latest.max(lease.breaking.map(|breaking| breaking.1));
            self.files.leases.0.insert((ino, file), lease);
            if lease.kind == LeaseKind::None {
                self.drop_lease(context, ino, file);
            }
        }
        latest
    }

    /// Returns what `F_GETLEASE` reports.
    pub(crate) fn lease_of(&self, ino: Ino, file: FileId) -> LeaseKind {
        self.files.leases.get(ino, file)
    }
}
