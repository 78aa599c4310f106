//! Volumes: folders whose files outlive the machine. When their disks are read and written, and who waits for that.
//!
//! Files live in the tree as all others do; a disk has a log of what has changed (`pollux-volume`). A program that asks for
//! durability (`fsync` and its kin, `O_SYNC`, `msync`) waits for a *commit*, which writes down all that has changed on the volume. So
//! after a loss of power a volume is what it was at one instant, which is no earlier than the last call that has come back.
//!
//! Invariants: requests are made at steps alone, never where an input is applied: a replica that applies two inputs at one
//! step has made the same ones. The first task begins when every volume has been read, and the machine ends when every
//! volume has been written.
//!
//! Not here: what has changed (`vfs::saved`).

use crate::backend::Backend;
use crate::errno::Errno;
use crate::kernel::Libos;
use crate::turn::{Answer, Halt, Interrupted, Turn};
use crate::vfs::Ino;
use crate::vfs::saved::{Changes, Cursor, Saved, volume_of};
use crate::waits::{Alarm, Key};
use alloc::boxed::Box;
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use pollux_types::{DiskOp, DiskRequest, DiskStatus, Output, RequestId, SlotId, VirtTime};
use pollux_volume::{Reader, Writer};

/// Changes that nobody has asked to be durable are written down after so long.
const LATEST_NS: u64 = 5_000_000_000;
/// Bytes that may have changed and not be on their way to the disk; whoever writes more waits.
pub(crate) const CHANGED_BYTES_MAX: u64 = 64 << 20;
/// On the way to its end a log may speak of so many times the files that there may be: of some that are gone by then.
const ON_THE_WAY: u64 = 4;
/// Status of a machine that ends because a volume cannot be read.
const UNREADABLE: i32 = 1;

/// A read that has been asked for: its number, from where, how many bytes.
type Asked = (RequestId, u64, u32);

enum Stage {
    Reading { reader: Box<Reader>, asked: Option<Asked>, next: RequestId },
    Open(Box<Writer>),
    Broken,
}

/// How a base that is being written has come.
struct Base {
    /// What has changed since it was begun.
    since: Changes,
    cursor: Cursor,
    is_whole: bool,
}

struct Disk {
    slot: SlotId,
    stage: Stage,
    /// Commits that somebody wants, that have begun, and that have ended; and the last one that failed.
    wanted: u64,
    begun: u64,
    ended: u64,
    failed: u64,
    /// What the commit under way writes.
    taken: Changes,
    base: Option<Base>,
    /// A base has failed: the next one is not tried before this commit.
    no_base_before: u64,
    /// A commit did not fit: only a new base helps.
    is_stuck: bool,
    /// The machine ends; and this disk is done with.
    is_ending: bool,
    is_closed: bool,
}

/// All of them.
#[derive(Default)]
pub(crate) struct Disks {
    list: Vec<Disk>,
    /// A disk has answered, and nobody has looked what is next.
    has_news: bool,
    /// The alarm is set that writes down what nobody has asked for.
    is_armed: bool,
}

impl Disks {
    pub(crate) fn new(volumes: &[crate::kernel::Volume], pages_max: u64) -> Self {
        let disk = |volume: &crate::kernel::Volume| Disk {
            slot: volume.slot,
            stage: Stage::Reading {
                reader: Box::new(Reader::new(volume.bytes, pages_max.saturating_mul(ON_THE_WAY))),
                asked: None,
                next: 0,
            },
            wanted: 0,
            begun: 0,
            ended: 0,
            failed: 0,
            taken: Changes::default(),
            base: None,
            no_base_before: 0,
            is_stuck: false,
            is_ending: false,
            is_closed: false,
        };
        Self { list: volumes.iter().map(disk).collect(), has_news: !volumes.is_empty(), is_armed: false }
    }

    /// Whether a step has something to do here.
    pub(crate) fn has_news(&self) -> bool {
        self.has_news
    }

    /// Whether not all has been read.
    pub(crate) fn is_reading(&self) -> bool {
        self.list.iter().any(|disk| matches!(disk.stage, Stage::Reading { .. }))
    }

    /// What has been asked and not answered, oldest first for each disk.
    pub(crate) fn pending(&self) -> Vec<Output> {
        let mut pending = Vec::new();
        for Disk { slot, stage, .. } in &self.list {
            let mut ask = |request, op| pending.push(Output::Disk(DiskRequest { slot: *slot, request, op }));
            match stage {
                Stage::Reading { asked: Some((request, offset, len)), .. } => {
                    ask(*request, DiskOp::Read { offset: *offset, len: *len });
                }
                Stage::Open(writer) => writer.pending().for_each(|(request, op)| ask(request, op.clone())),
                _ => {}
            }
        }
        pending
    }

    pub(crate) fn state_hash(&self) -> u64 {
        self.list.iter().fold(0, |sum: u64, disk| match &disk.stage {
            Stage::Reading { next, .. } => sum.rotate_left(9) ^ next,
            Stage::Open(writer) => sum.rotate_left(9) ^ writer.state_hash(),
            Stage::Broken => sum.rotate_left(9),
        })
    }
}

impl Disk {
    /// Whether a commit has ended, and how.
    fn outcome(&self, commit: u64) -> Option<Result<(), Errno>> {
        let has_failed = self.failed >= commit && self.failed == self.ended;
        (self.ended >= commit).then_some(if has_failed { Err(Errno::EIO) } else { Ok(()) })
    }
}

impl Libos {
    /// A disk has answered.
    pub(crate) fn disk_done(&mut self, slot: SlotId, request: RequestId, status: DiskStatus, data: &[u8]) {
        let Some(index) = self.disks.list.iter().position(|disk| disk.slot == slot) else { return };
        self.disks.has_news = true;
        match &mut self.disks.list[index].stage {
            Stage::Reading { reader, asked, .. } => {
                let Some((_, _, len)) = asked.take_if(|asked| asked.0 == request) else { return };
                let taken = match status {
                    DiskStatus::Ok if data.len() == len as usize => {
                        reader.take(data).map_err(|e| e.to_string())
                    }
                    _ => Err("the disk fails".into()),
                };
                if let Err(why) = taken {
                    self.give_up(index, &why);
                }
            }
            Stage::Open(writer) => writer.handle_done(request, status == DiskStatus::Ok),
            Stage::Broken => {}
        }
    }

    /// The machine cannot begin without a volume.
    fn give_up(&mut self, index: usize, why: &str) {
        self.disks.list[index].stage = Stage::Broken;
        self.complain(index, &format!("cannot be read: {why}"));
        self.ended.get_or_insert(UNREADABLE);
    }

    fn complain(&mut self, index: usize, what: &str) {
        let at = String::from_utf8_lossy(&self.setup.volumes[index].at).into_owned();
        self.write_console(format!("pollux: the volume at {at} {what}\n").as_bytes());
    }

    /// What has changed is written down some time, whoever asks for it.
    pub(crate) fn arm_disks(&mut self) {
        if !self.disks.is_armed && self.vfs.volumes.iter().any(Saved::may_differ) {
            self.disks.is_armed = true;
            self.alarms.set(VirtTime(self.now.0 + LATEST_NS), Alarm::Disks);
        }
    }

    /// Whether the next call has nothing to do for the disks.
    pub(crate) fn disks_rest(&self) -> bool {
        !self.disks.has_news && (self.disks.is_armed || !self.vfs.volumes.iter().any(Saved::may_differ))
    }

    pub(crate) fn disks_due(&mut self) {
        self.disks.is_armed = false;
        for index in 0..self.disks.list.len() {
            self.want_commit(index);
        }
        self.disks.has_news = true;
    }

    /// The commit after which all that has changed by now is durable. `None`: it is.
    fn want_commit(&mut self, index: usize) -> Option<u64> {
        let disk = &mut self.disks.list[index];
        if self.vfs.volumes[index].may_differ() {
            disk.wanted = disk.wanted.max(disk.begun + 1);
            return Some(disk.begun + 1);
        }
        (disk.ended < disk.begun).then_some(disk.begun)
    }

    /// Does what is next for each disk. Part of a step.
    pub(crate) fn run_disks(&mut self, back: &mut dyn Backend) {
        self.disks.has_news = false;
        let mut list = core::mem::take(&mut self.disks.list);
        for (index, disk) in list.iter_mut().enumerate() {
            if let Stage::Reading { reader, asked: asked @ None, next } = &mut disk.stage {
                if let Some((offset, len)) = reader.wants() {
                    *asked = Some((*next, offset, len));
                    let op = DiskOp::Read { offset, len };
                    self.outputs.push_back(Output::Disk(DiskRequest { slot: disk.slot, request: *next, op }));
                    *next += 1;
                } else {
                    self.open_disk(index, disk);
                }
            }
            if matches!(disk.stage, Stage::Open(_)) {
                self.run_disk(index, disk, back);
            }
        }
        self.disks.list = list;
    }

    /// All of a disk has been read.
    fn open_disk(&mut self, index: usize, disk: &mut Disk) {
        let Stage::Reading { reader, next, .. } = core::mem::replace(&mut disk.stage, Stage::Broken) else {
            return;
        };
        let (tree, place) = reader.into_parts();
        let Some(place) = place else { return };
        match self.vfs.fill(index, tree) {
            Ok(()) => {
                let id =
                    self.setup.seed.iter().fold(1, |id: u64, &byte| id.wrapping_mul(257) ^ u64::from(byte));
                disk.stage = Stage::Open(Box::new(Writer::new(place, next, id.max(1))));
            }
            Err(why) => {
                self.complain(index, &format!("cannot be used: {why}"));
                self.ended.get_or_insert(UNREADABLE);
            }
        }
    }

    fn run_disk(&mut self, index: usize, disk: &mut Disk, back: &mut dyn Backend) {
        self.end_job(index, disk);
        loop {
            self.feed_base(index, disk, back);
            if !self.begin_job(index, disk, back) {
                break;
            }
        }
        let Disk { stage: Stage::Open(writer), slot, .. } = disk else { return };
        while let Some((request, op)) = writer.poll_request() {
            self.outputs.push_back(Output::Disk(DiskRequest { slot: *slot, request, op }));
        }
        disk.is_closed |= disk.is_ending && writer.is_free() && writer.pending().next().is_none();
    }

    fn end_job(&mut self, index: usize, disk: &mut Disk) {
        let Stage::Open(writer) = &mut disk.stage else { return };
        let Some(is_done) = writer.poll_ended() else { return };
        // There is no second chance at the end.
        disk.is_closed |= disk.is_ending && !is_done;
        if disk.ended < disk.begun {
            disk.ended = disk.begun;
            let taken = core::mem::take(&mut disk.taken);
            if !is_done {
                disk.failed = disk.begun;
                self.take_back(index, &taken);
            }
            self.wake_all(Key::Disk(index));
        }
        let is_going_on = writer.has_base();
        if disk.base.is_some() && !is_going_on {
            // Switched to, or given up.
            (disk.base, disk.is_stuck) = (None, false);
        } else if is_going_on && disk.base.is_none() {
            let since = Changes::default();
            disk.base = Some(Base { since, cursor: Cursor::default(), is_whole: false });
        } else if !is_going_on && !is_done {
            self.lose_base(index, disk);
        }
    }

    /// There is no new base for now; whoever waits for a commit that needs one hears that there is none.
    fn lose_base(&mut self, index: usize, disk: &mut Disk) {
        disk.base = None;
        if disk.is_stuck {
            disk.begun = disk.begun.max(disk.wanted);
            (disk.ended, disk.failed, disk.is_stuck) = (disk.begun, disk.begun, false);
            self.wake_all(Key::Disk(index));
        }
        disk.no_base_before = disk.ended + 1;
    }

    /// Whether one has begun, or ended at once.
    fn begin_job(&mut self, index: usize, disk: &mut Disk, back: &mut dyn Backend) -> bool {
        let Stage::Open(writer) = &mut disk.stage else { return false };
        if !writer.is_free() {
            return false;
        }
        let may_have_base = disk.ended >= disk.no_base_before && !disk.is_ending;
        let is_base_due = disk.is_stuck || writer.is_crowded() && may_have_base;
        match (&mut disk.base, writer.is_base_written()) {
            (Some(base), Some(true)) if base.is_whole => {
                let since = core::mem::take(&mut base.since);
                return self.switch(index, disk, since, back);
            }
            (Some(_), Some(false)) => {
                writer.drop_base();
                self.lose_base(index, disk);
                return true;
            }
            (None, _) if is_base_due && writer.begin_base() => return true,
            _ => {}
        }
        if disk.wanted > disk.begun && !disk.is_stuck {
            return self.commit(index, disk, back);
        }
        if disk.is_ending && !disk.is_stuck {
            writer.drop_base();
            disk.base = None;
            return !disk.is_closed && writer.close();
        }
        false
    }

    fn commit(&mut self, index: usize, disk: &mut Disk, back: &mut dyn Backend) -> bool {
        self.look_at_mapped(index, back);
        let changes = core::mem::take(&mut self.vfs.volumes[index].changes);
        let payload = self.write_down(index, &changes, false, back);
        let Stage::Open(writer) = &mut disk.stage else { return false };
        if payload.is_empty() {
            disk.begun += 1;
            disk.ended = disk.begun;
            self.wake_all(Key::Disk(index));
        } else if writer.commit(payload) {
            disk.begun += 1;
            disk.base.iter_mut().for_each(|base| base.since.add(&changes));
            disk.taken = changes;
        } else {
            disk.is_stuck = true;
            self.take_back(index, &changes);
        }
        true
    }

    /// The base is written: all that has changed since it was begun goes behind it.
    fn switch(&mut self, index: usize, disk: &mut Disk, mut since: Changes, back: &mut dyn Backend) -> bool {
        self.look_at_mapped(index, back);
        since.add(&core::mem::take(&mut self.vfs.volumes[index].changes));
        let payload = self.write_down(index, &since, true, back);
        let Stage::Open(writer) = &mut disk.stage else { return false };
        disk.begun += 1;
        if writer.switch(payload) {
            disk.taken = since;
        } else {
            writer.drop_base();
            (disk.ended, disk.failed) = (disk.begun, disk.begun);
            self.take_back(index, &since);
            self.wake_all(Key::Disk(index));
            self.lose_base(index, disk);
        }
        true
    }

    fn feed_base(&mut self, index: usize, disk: &mut Disk, back: &mut dyn Backend) {
        let (Stage::Open(writer), Some(base)) = (&mut disk.stage, &mut disk.base) else { return };
        while writer.wants_base() && !base.is_whole {
            let Some(payload) = self.write_base(index, &mut base.cursor, back) else {
                base.is_whole = true;
                return;
            };
            if !writer.put_base(payload) {
                writer.drop_base();
                return self.lose_base(index, disk);
            }
        }
    }

    /// The machine ends: writes everything down. Whether that is done.
    pub(crate) fn close_disks(&mut self, back: &mut dyn Backend) -> bool {
        for index in 0..self.disks.list.len() {
            if !core::mem::replace(&mut self.disks.list[index].is_ending, true) {
                self.want_commit(index);
            }
        }
        self.run_disks(back);
        self.disks.list.iter().all(|disk| disk.is_closed || !matches!(disk.stage, Stage::Open(_)))
    }

    /// Volumes whose last changes could not be written.
    pub(crate) fn say_lost(&mut self) {
        let is_lost = |disk: &Disk| disk.failed > 0 && disk.failed == disk.ended;
        let lost: Vec<usize> = (0..self.disks.list.len()).filter(|&i| is_lost(&self.disks.list[i])).collect();
        lost.into_iter().for_each(|index| self.complain(index, "has lost its last changes: the disk fails"));
    }
}

/// What a call waits for that is to come back when something is durable.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Saving {
    /// The volume that it waits for, and the first one that is none of its business.
    volume: usize,
    end: usize,
    /// The commit of that volume, once it is known.
    commit: Option<u64>,
    /// Its result then.
    result: u64,
}

impl Turn<'_> {
    /// Comes back with `result` when all that has changed on a file's volume is durable.
    pub(crate) fn save(&mut self, ino: Ino, result: u64) -> Answer {
        match volume_of(ino) {
            Some(volume) => self.go_on_saving(Saving { volume, end: volume + 1, commit: None, result }),
            None => Ok(result),
        }
    }

    /// `sync`, which says nothing of failures.
    pub(crate) fn save_all(&mut self) -> Answer {
        let end = self.os.disks.list.len();
        match self.go_on_saving(Saving { volume: 0, end, commit: None, result: 0 }) {
            Err(Halt::Error(_)) => Ok(0),
            answer => answer,
        }
    }

    pub(crate) fn go_on_saving(&mut self, mut saving: Saving) -> Answer {
        while saving.volume < saving.end {
            let index = saving.volume;
            let commit = saving.commit.or_else(|| self.os.want_commit(index));
            self.os.run_disks(self.back);
            match commit.map(|commit| self.os.disks.list[index].outcome(commit)) {
                None | Some(Some(Ok(()))) => saving = Saving { volume: index + 1, commit: None, ..saving },
                Some(Some(Err(errno))) => return Err(errno.into()),
                Some(None) => {
                    self.task().progress.saving = Some(Saving { commit, ..saving });
                    self.wait_for(Key::Disk(index));
                    return Err(Halt::Wait(Interrupted::Late));
                }
            }
        }
        Ok(saving.result)
    }

    /// Before a program writes to a file: waits if too much has changed that the disk does not know.
    pub(crate) fn wait_for_room(&mut self, ino: Ino) -> Result<(), Halt> {
        let Some(index) = volume_of(ino).filter(|&index| self.os.vfs.volumes[index].is_flooded()) else {
            return Ok(());
        };
        self.os.want_commit(index);
        self.os.run_disks(self.back);
        if !self.os.vfs.volumes[index].is_flooded() {
            return Ok(());
        }
        self.wait_for(Key::Disk(index));
        Err(Halt::Wait(Interrupted::Late))
    }
}
