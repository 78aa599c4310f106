//! Copying a VM that runs, between two turns of its node: its machine, and its disk as it is at the same instant.
//!
//! The machine is frozen by copy-before-write and read a little between any two turns, by the shipped parts; the log since
//! then is the protocol's. The disk is told of the instant in its queue, as in production: what was asked before it is in
//! the copy. How an image is kept while the guest writes is `pollux-host`'s (`mirror`); here it is sent at once: what has changed since both hosts' images were equal, or all of it.

use super::primary::Origin;
use super::{Step, point};
use crate::check::Broken;
use crate::check::rules::ONE_JOINS;
use crate::desk::Desk;
use crate::fault::{HostId, NAMES, Way};
use crate::machines::{DISK, Observed};
use crate::world::{Happening, World};
use pollux_codec::message::Wire;
use pollux_codec::mirror::{DATA_BYTES_MAX, Mirror};
use pollux_machine::Freeze;
use pollux_protocol::pairing::PrimaryInput;
use pollux_replica::{Begun, Copied, HostTime, Node};
use pollux_types::Digest;
use std::ops::Range;
use xxhash_rust::xxh3::xxh3_64;

/// Pages read between two turns, and what that takes.
const PAGES: usize = 64;
const PORTION_NS: u64 = 50_000;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Nothing,
    /// An instant is wanted since then.
    Wanted(HostTime),
    /// So many bytes of the machine are on their way.
    Reading(u64),
    /// All of them are.
    Whole(u64),
}

/// A copy under way.
#[derive(Debug, Default)]
pub(crate) struct Copying {
    stage: Stage,
    copied: Option<Copied>,
    /// The disk's content is on its way.
    has_disk: bool,
}

impl Copying {
    /// An instant is wanted.
    pub(super) fn want(&mut self, now: HostTime) {
        self.stage = Stage::Wanted(now);
    }

    /// What the machine was at the instant.
    pub(super) fn digest(&self) -> Option<&Digest> {
        self.copied.as_ref().map(|copied| &copied.digest)
    }
}

impl World {
    /// The copy that is made of the VM on this host, for whom, and in which talk.
    fn copying(&mut self, me: HostId) -> Option<(&mut Copying, HostId, u64)> {
        let meeting = self.hosts[me].meeting.as_mut()?;
        let (with, talk) = (meeting.with, meeting.talk());
        match &mut meeting.origin {
            Origin::Running(copying) => Some((copying, with, talk)),
            Origin::Still(_) => None,
        }
    }

    /// Whether the node on this host is to take its next turn soon, for the sake of a copy.
    pub(crate) fn copies(&mut self, me: HostId) -> bool {
        let stage = self.copying(me).map(|(copying, ..)| copying.stage);
        matches!(stage, Some(Stage::Wanted(_) | Stage::Reading(_)))
    }

    /// The copy, and whoever it is made for, is not wanted any more.
    pub(crate) fn cancel_join(&mut self, me: HostId) {
        if let Some(node) = &mut self.hosts[me].node {
            node.cancel_join();
            if let Node::Live(_) = node {
                node.machine().thaw();
            }
            self.wake(me, self.now);
        }
    }

    fn copy_fails(&mut self, me: HostId) {
        if let Some((copying, _, talk)) = self.copying(me) {
            copying.stage = Stage::Nothing;
            self.step_after(0, me, talk, Step::Primary(Some(PrimaryInput::Failed)));
        }
    }

    /// The disk has done all that was asked of it before the instant.
    pub(crate) fn disk_is_copied(&mut self, me: HostId) {
        let Some((copying, with, talk)) = self.copying(me) else { return };
        copying.has_disk = true;
        // What the other host's map says, and production asks for: nobody else writes there while this talk goes on.
        let changed = self.images[me].since_equal(&self.images[with]);
        self.stats.partial += u64::from(changed.is_some());
        let image = self.image(me);
        let whole =
            || (0..image.len()).step_by(DATA_BYTES_MAX).map(|at| at..image.len().min(at + DATA_BYTES_MAX));
        let parts = changed.unwrap_or_else(|| whole().collect());
        let data = |part: Range<usize>| Mirror::Data {
            slot: DISK,
            offset: part.start as u64,
            bytes: image[part].to_vec(),
        };
        let mut frames: Vec<_> = parts.into_iter().map(data).collect();
        let (point, sum) = (point(talk), xxh3_64(image));
        frames.push(Mirror::End { point });
        self.images[me].begin(point);
        self.set_copied(with, me, sum);
        for frame in frames {
            self.say(self.now, Way { from: me, to: with }, &Wire::Disks { frame: frame.encode() });
        }
        self.copy_ends(me);
    }

    /// Says that that was all, if it was.
    fn copy_ends(&mut self, me: HostId) {
        let Some((copying, with, talk)) = self.copying(me) else { return };
        if let Stage::Whole(total) = copying.stage
            && copying.has_disk
        {
            copying.stage = Stage::Nothing;
            self.say(self.now, Way { from: me, to: with }, &Wire::StateEnd { total });
            self.step_after(0, me, talk, Step::Primary(Some(PrimaryInput::Sent)));
        }
    }
}

impl Desk<'_> {
    /// Between two turns: goes on with the copy, if one is made.
    pub(crate) fn copy(&mut self, node: &mut Node<Observed>) {
        let me = self.me;
        let Some((copying, with, _)) = self.world.copying(me) else { return };
        match copying.stage {
            Stage::Wanted(since) => match node.begin_join(self, since) {
                Begun::Now(copied) => self.freeze(node, with, copied),
                Begun::Soon => {}
                Begun::Not => self.world.copy_fails(me),
            },
            Stage::Reading(_) if node.joiner_log_bytes().is_none() => self.world.copy_fails(me),
            Stage::Reading(sent) => self.read(node, with, sent),
            Stage::Nothing | Stage::Whole(_) => {}
        }
    }

    /// Nothing is asked of the machine or its disk between its last step and this.
    fn freeze(&mut self, node: &mut Node<Observed>, with: HostId, copied: Copied) {
        let (me, lsn) = (self.me, copied.lsn);
        node.machine().freeze();
        while node.machine().measure_frozen(usize::MAX).is_none() {}
        let past = (self.world.hosts[me].tally.borrow().clone(), self.world.checks.digests.count(me));
        self.world.set_past(with, me, past);
        let shared = self.world.plan.shared_disk;
        if let Some((copying, ..)) = self.world.copying(me) {
            (copying.stage, copying.copied, copying.has_disk) = (Stage::Reading(0), Some(copied), shared);
        }
        let at = self.at_ns();
        self.world.timeline.say(at, NAMES[me], format_args!("is copied behind record {lsn}"));
        self.world.say(at, Way { from: me, to: with }, &Wire::Instant { lsn });
        if !shared {
            self.world.hosts[me].disk.mark_instant();
            self.world.schedule(at, Happening::Disk(me));
        }
    }

    fn read(&mut self, node: &mut Node<Observed>, with: HostId, sent: u64) {
        let (me, at) = (self.me, self.at_ns());
        let mut bytes = Vec::new();
        let is_more = node.machine().read_frozen(PAGES, &mut bytes);
        let total = sent + bytes.len() as u64;
        self.spend(PORTION_NS);
        if !bytes.is_empty() {
            self.world.say(at, Way { from: me, to: with }, &Wire::State { offset: sent, bytes });
        }
        let stage = if is_more { Stage::Reading(total) } else { Stage::Whole(total) };
        if let Some((copying, ..)) = self.world.copying(me) {
            copying.stage = stage;
        }
        if !is_more {
            node.machine().thaw();
            self.asks_twice(node);
            self.world.copy_ends(me);
        }
    }

    /// Somebody wants another backup while one joins.
    fn asks_twice(&mut self, node: &mut Node<Observed>) {
        let now = self.world.hosts[self.me].clock.show(self.at_ns());
        if self.world.hosts[self.me].random.chance(300)
            && let Begun::Now(_) = node.begin_join(self, now)
        {
            let what = format!("{} is copied for a second backup while one joins", NAMES[self.me]);
            self.broken.get_or_insert(Broken(ONE_JOINS, what));
        }
    }
}
