//! Writes a recording: everything that was admitted, disk data included, so that it replays with no disk.
//!
//! What was admitted is in the file soon: records that do not fill a batch leave after [`BATCH_AGE_NS_MAX`], and the
//! thread flushes whenever it has nothing more to write. A recording is wanted most when its end was not orderly.
//!
//! A thread writes, so that a slow disk does not slow the VM; what waits is bounded by making the VM wait, or, for a
//! recording that is part of a journal, by ending it. A failure to write ends the recording, loudly, and not the VM.

use pollux_codec::logfile;
use pollux_io::outfile::{self, Content};
use pollux_replica::HostTime;
use pollux_types::{Input, Record, RecordBody};
use std::collections::VecDeque;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, TryRecvError, TrySendError, sync_channel};
use std::thread::JoinHandle;

/// Records that go into one frame.
const BATCH_RECORDS: usize = 256;
/// Age of a record, host nanoseconds, at which its batch leaves though it is not full.
const BATCH_AGE_NS_MAX: u64 = 100_000_000;
/// Batches that may wait for the disk.
const BATCHES_WAITING: usize = 256;
/// Bytes of disk data that make a batch full.
const BATCH_BYTES: usize = 1 << 20;
/// Parts of a journal that its thread has not taken yet.
const PARTS_WAITING: usize = 32;
/// Bytes that may wait for the disk, or for the snapshot before them, where the VM does not.
const QUEUE_BYTES_MAX: usize = 256 << 20;

/// A recording being written.
#[derive(Debug)]
pub(crate) struct Recorder {
    batch: Vec<Record>,
    /// Bytes of disk data in it, about.
    batch_bytes: usize,
    /// When the batch was first seen by a turn of the loop.
    batch_since: Option<HostTime>,
    records: u64,
    bytes: u64,
    batches: Option<SyncSender<Vec<u8>>>,
    thread: Option<JoinHandle<io::Result<()>>>,
    /// Of a recording that never keeps its VM waiting.
    queue: Option<Queue>,
}

/// What is recorded: a recording that somebody has asked for, or the journal.
#[derive(Debug, Default)]
pub(crate) struct Recorders {
    pub(crate) current: Option<Recorder>,
    /// The journal's next recording, whose snapshot is not whole yet.
    pub(crate) next: Option<Recorder>,
}

impl Recorders {
    pub(crate) fn append(&mut self, record: &Record, read: Option<&[u8]>) {
        self.current.iter_mut().chain(&mut self.next).for_each(|recorder| recorder.append(record, read));
    }

    /// The machine has passed records over: what is recorded ends here, good up to there.
    pub(crate) fn break_off(&mut self) {
        self.next = None;
        if let Some(recorder) = self.current.take() {
            tracing::warn!("a backup that lives on checkpoints executes nothing: its recording ends here");
            drop(recorder.leave());
        }
    }

    pub(crate) fn handle_turn(&mut self, now: HostTime) {
        self.current.iter_mut().chain(&mut self.next).for_each(|recorder| recorder.handle_turn(now));
    }
}

/// What waits in the VM's process instead of keeping it waiting.
#[derive(Debug, Default)]
struct Queue {
    parts: VecDeque<Vec<u8>>,
    bytes: usize,
    /// The snapshot is written: records may follow, and the file is worth something.
    is_open: Arc<AtomicBool>,
}

impl Recorder {
    /// Starts a recording of a machine that runs on. Its header and snapshot come by [`Self::give`], as there is room, and
    /// records wait until [`Self::open`]. `prepare` is what its thread does first; the file of one that is never opened is
    /// removed.
    pub(crate) fn begin(path: PathBuf, prepare: impl FnOnce() + Send + 'static) -> io::Result<Self> {
        let (batches, inbox) = sync_channel::<Vec<u8>>(PARTS_WAITING);
        let is_whole = Arc::new(AtomicBool::new(false));
        let queue = Queue { is_open: Arc::clone(&is_whole), ..Queue::default() };
        let thread = std::thread::Builder::new().name("recorder".into()).spawn(move || {
            prepare();
            let file = outfile::create(&path, Content::Recording).map_err(io::Error::other);
            let written =
                file.and_then(|file| write_batches(&inbox, &mut BufWriter::with_capacity(1 << 20, file)));
            if let Err(error) = &written {
                tracing::error!(path = %path.display(), %error, "the journal has a gap; the VM runs on");
            }
            if !is_whole.load(Ordering::Relaxed) {
                let _ = std::fs::remove_file(&path);
            }
            written
        })?;
        Ok(Self { queue: Some(queue), ..Self::of(Some(batches), Some(thread)) })
    }

    fn of(batches: Option<SyncSender<Vec<u8>>>, thread: Option<JoinHandle<io::Result<()>>>) -> Self {
        Self {
            batch: Vec::new(),
            batch_bytes: 0,
            batch_since: None,
            records: 0,
            bytes: 0,
            batches,
            thread,
            queue: None,
        }
    }

    /// Writes a part of what comes before the records; `Err`: there is no room for it yet.
    pub(crate) fn give(&mut self, part: Vec<u8>) -> Result<(), Vec<u8>> {
        match self.batches.as_ref().map(|batches| batches.try_send(part)) {
            Some(Err(TrySendError::Full(part))) => return Err(part),
            Some(Err(TrySendError::Disconnected(_))) => self.batches = None,
            Some(Ok(())) | None => {}
        }
        Ok(())
    }

    /// The snapshot is whole: records follow.
    pub(crate) fn open(&mut self) {
        if let Some(queue) = &self.queue {
            queue.is_open.store(true, Ordering::Relaxed);
        }
        self.send_queue();
    }

    /// Whether nothing can be written any more.
    pub(crate) fn has_failed(&self) -> bool {
        self.batches.is_none() || self.thread.as_ref().is_some_and(JoinHandle::is_finished)
    }

    /// Bytes of records that it has got so far.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    fn send_queue(&mut self) {
        let Some(queue) = &mut self.queue else { return };
        while queue.is_open.load(Ordering::Relaxed)
            && let Some(part) = queue.parts.pop_front()
        {
            let len = part.len();
            match self.batches.as_ref().map(|batches| batches.try_send(part)) {
                Some(Ok(())) => queue.bytes -= len,
                Some(Err(TrySendError::Full(part))) => {
                    queue.parts.push_front(part);
                    break;
                }
                Some(Err(TrySendError::Disconnected(_))) | None => {
                    self.batches = None;
                    break;
                }
            }
        }
        if queue.bytes > QUEUE_BYTES_MAX {
            tracing::warn!("the disk is too slow for the journal, which has a gap from here");
            self.batches = None;
        }
        if self.batches.is_none() {
            (queue.bytes, queue.parts) = (0, VecDeque::new());
        }
    }

    /// Ends the recording. What does not fit in now is written by a thread that nobody waits for.
    pub(crate) fn leave(mut self) -> Option<JoinHandle<io::Result<()>>> {
        if !self.batch.is_empty() {
            self.send_batch();
        }
        self.send(logfile::encode_end(self.records));
        let (queue, batches) = (self.queue.take()?, self.batches.take()?);
        if queue.is_open.load(Ordering::Relaxed) && !queue.parts.is_empty() {
            let rest = move || queue.parts.into_iter().try_for_each(|part| batches.send(part));
            let _ = std::thread::Builder::new().name("recorder-rest".into()).spawn(rest);
        }
        self.thread.take()
    }

    /// Starts a recording at `path` from the state in a snapshot of so many bytes. Call it when nothing else can fail any
    /// more: a former recording there is lost.
    pub(crate) fn create(
        path: &Path,
        snapshot_bytes: u64,
        pieces: impl IntoIterator<Item = Vec<u8>>,
    ) -> io::Result<Self> {
        let file = outfile::create(path, Content::Recording).map_err(io::Error::other)?;
        let mut file = BufWriter::with_capacity(1 << 20, file);
        file.write_all(&logfile::encode_header(snapshot_bytes))?;
        pieces.into_iter().try_for_each(|piece| file.write_all(&piece))?;
        let (batches, inbox) = sync_channel::<Vec<u8>>(BATCHES_WAITING);
        let shown = path.to_owned();
        let thread = std::thread::Builder::new().name("recorder".into()).spawn(move || {
            let written = write_batches(&inbox, &mut file);
            if let Err(error) = &written {
                tracing::error!(path = %shown.display(), %error, "the recording ends here; the VM runs on");
            }
            written
        })?;
        Ok(Self::of(Some(batches), Some(thread)))
    }

    /// Adds a record; `read` is the data of a completion that the log leaves out.
    pub(crate) fn append(&mut self, record: &Record, read: Option<&[u8]>) {
        if self.queue.is_some() && self.batches.is_none() {
            return;
        }
        let mut record = record.clone();
        if let (RecordBody::DiskDoneLocal { slot, request, status }, Some(data)) = (&record.body, read) {
            let done =
                Input::DiskDone { slot: *slot, request: *request, status: *status, data: data.to_vec() };
            record.body = RecordBody::Input(done);
        }
        self.records += 1;
        // Marks are no part of a recording, so records are numbered anew.
        record.lsn = pollux_types::Lsn(self.records);
        self.batch_bytes += match &record.body {
            RecordBody::Input(Input::DiskDone { data, .. }) => data.len(),
            _ => 0,
        };
        self.batch.push(record);
        if self.batch.len() >= BATCH_RECORDS || self.batch_bytes >= BATCH_BYTES {
            self.send_batch();
        }
    }

    /// Call once a turn of the loop: a batch that has waited long enough leaves.
    pub(crate) fn handle_turn(&mut self, now: HostTime) {
        self.send_queue();
        if self.batch.is_empty() {
            return;
        }
        let since = *self.batch_since.get_or_insert(now);
        if now.since(since) >= BATCH_AGE_NS_MAX {
            self.send_batch();
        }
    }

    fn send_batch(&mut self) {
        (self.batch_since, self.batch_bytes) = (None, 0);
        let bytes = logfile::encode_records(std::mem::take(&mut self.batch));
        self.send(bytes);
    }

    fn send(&mut self, bytes: Vec<u8>) {
        self.bytes += bytes.len() as u64;
        if let Some(queue) = &mut self.queue {
            queue.bytes += bytes.len();
            queue.parts.push_back(bytes);
            return self.send_queue();
        }
        if self.batches.as_ref().is_some_and(|batches| batches.send(bytes).is_err()) {
            self.batches = None;
        }
    }

    /// Closes the recording.
    pub(crate) fn finish(mut self) -> io::Result<()> {
        if !self.batch.is_empty() {
            self.send_batch();
        }
        let end = logfile::encode_end(self.records);
        self.send(end);
        self.batches = None;
        match self.thread.take().map(JoinHandle::join) {
            Some(Ok(written)) => written,
            Some(Err(_)) => Err(io::Error::other("the recording's thread crashed")),
            None => Ok(()),
        }
    }
}

/// Writes what comes until the channel is closed; when there is nothing to write, what was written leaves the buffer.
fn write_batches(inbox: &Receiver<Vec<u8>>, file: &mut impl Write) -> io::Result<()> {
    loop {
        let bytes = match inbox.try_recv() {
            Ok(bytes) => bytes,
            Err(TryRecvError::Disconnected) => return file.flush(),
            Err(TryRecvError::Empty) => {
                file.flush()?;
                match inbox.recv() {
                    Ok(bytes) => bytes,
                    Err(_) => return Ok(()),
                }
            }
        };
        file.write_all(&bytes)?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pollux_types::{Icount, Lsn};
    use std::sync::mpsc::{Sender, channel};
    use std::time::Duration;

    /// A file that tells what has left its buffer.
    struct Telling(Vec<u8>, Sender<Vec<u8>>);

    impl Write for Telling {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.extend_from_slice(bytes);
            Ok(bytes.len())
        }
        fn flush(&mut self) -> io::Result<()> {
            self.1.send(std::mem::take(&mut self.0)).map_err(io::Error::other)
        }
    }

    #[test]
    fn what_is_recorded_is_flushed_before_the_thread_waits_for_more() {
        let (batches, inbox) = sync_channel(4);
        let (tell, told) = channel();
        let thread = std::thread::spawn(move || write_batches(&inbox, &mut Telling(Vec::new(), tell)));
        batches.send(b"killed after this".to_vec()).expect("the thread lives");
        let mut flushed = Vec::new();
        while flushed != b"killed after this" {
            flushed.extend(told.recv_timeout(Duration::from_secs(60)).expect("flushed before the end"));
        }
        drop(batches);
        thread.join().expect("no panic").expect("no error");
    }

    #[test]
    fn a_batch_that_does_not_fill_leaves_when_it_is_old() {
        let (batches, inbox) = sync_channel(4);
        let mut recorder = Recorder::of(Some(batches), None);
        recorder.append(&Record { lsn: Lsn(1), icount: Icount(1), body: RecordBody::Progress }, None);
        recorder.handle_turn(HostTime(1_000));
        recorder.handle_turn(HostTime(999 + BATCH_AGE_NS_MAX));
        assert!(inbox.try_recv().is_err(), "it is young");
        recorder.handle_turn(HostTime(1_000 + BATCH_AGE_NS_MAX));
        assert!(inbox.try_recv().is_ok(), "it is old");
        recorder.handle_turn(HostTime(1_000 + 3 * BATCH_AGE_NS_MAX));
        assert!(inbox.try_recv().is_err(), "nothing is left");
    }
}
