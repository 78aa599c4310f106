//! Writes a recording: all inputs of a workload, including disk data, so that it replays without the disks.
//!
//! A recording is most useful after a crash, so inputs reach the file quickly: a partial batch is sent after
//! [`MAX_BATCH_AGE`], and the writer thread flushes whenever it is idle.
//!
//! The writer thread keeps a slow disk from slowing the workload. When its queue is full, a standalone recording blocks
//! the workload, and a recording of the rolling history (`crate::history`) ends. A write error is logged and ends the
//! recording, but not the workload.

use pollux_codec::logfile;
use pollux_io::outfile::{self, Content};
use pollux_replication::HostTime;
use pollux_types::{Input, Record, RecordBody};
use std::collections::VecDeque;
use std::io::{self, BufWriter, Write};
use std::path::Path;
use std::sync::mpsc::{Receiver, SyncSender, TryRecvError, TrySendError, sync_channel};
use std::thread::JoinHandle;
use std::time::Duration;

/// Maximum number of records in one frame.
const BATCH_RECORDS: usize = 256;
/// A partial batch is sent when it reaches this age.
const MAX_BATCH_AGE: Duration = Duration::from_millis(100);
/// Capacity of the writer's channel for a standalone recording.
const MAX_QUEUED_BATCHES: usize = 256;
/// A batch is sent when it contains this much disk data.
const BATCH_BYTES: usize = 1 << 20;
/// Capacity of the writer's channel for a history recording.
const MAX_QUEUED_CHUNKS: usize = 32;
/// A history recording ends when this many bytes are waiting for the disk or for the snapshot.
const MAX_OVERFLOW_BYTES: usize = 256 << 20;

/// A recording being written.
#[derive(Debug)]
pub(crate) struct Recorder {
    batch: Vec<Record>,
    /// Approximate amount of disk data in `batch`.
    batch_bytes: usize,
    /// When [`Recorder::tick`] first saw the current batch.
    batch_since: Option<HostTime>,
    records: u64,
    bytes: u64,
    batches: Option<SyncSender<Vec<u8>>>,
    thread: Option<JoinHandle<io::Result<()>>>,
    /// `Some` for a history recording, which never blocks the workload.
    queue: Option<OverflowQueue>,
}

/// The active recorders, for a standalone recording or for the history.
#[derive(Debug, Default)]
pub(crate) struct Recorders {
    pub(crate) current: Option<Recorder>,
    /// The history's next recording, whose snapshot is not complete yet.
    pub(crate) next: Option<Recorder>,
}

impl Recorders {
    pub(crate) fn append(&mut self, record: &Record, read: Option<&[u8]>) {
        for recorder in self.current.iter_mut().chain(&mut self.next) {
            recorder.append(record, read);
        }
    }

    /// Ends the recordings because the machine has skipped records. They are valid up to this point.
    pub(crate) fn end_at_gap(&mut self) {
        self.next = None;
        if let Some(recorder) = self.current.take() {
            tracing::warn!("ending the recording: a checkpoint-based backup does not execute the log");
            drop(recorder.finish_in_background());
        }
    }

    pub(crate) fn tick(&mut self, now: HostTime) {
        for recorder in self.current.iter_mut().chain(&mut self.next) {
            recorder.tick(now);
        }
    }
}

/// Buffers encoded records in memory instead of blocking the workload.
#[derive(Debug, Default)]
struct OverflowQueue {
    chunks: VecDeque<Vec<u8>>,
    bytes: usize,
    /// The snapshot has been written, so records may follow and the file is usable.
    is_snapshot_complete: bool,
}

impl Recorder {
    /// Starts a recording of a running machine. Pass the header and snapshot to [`Self::try_write_snapshot`];
    /// records are buffered until [`Self::finish_snapshot`].
    ///
    /// The writer thread calls `write` with the chunks, among which an empty one follows the snapshot.
    pub(crate) fn spawn_nonblocking(
        write: impl FnOnce(&Receiver<Vec<u8>>) -> io::Result<()> + Send + 'static,
    ) -> io::Result<Self> {
        let (batches, inbox) = sync_channel::<Vec<u8>>(MAX_QUEUED_CHUNKS);
        let thread = std::thread::Builder::new().name("recorder".into()).spawn(move || write(&inbox))?;
        Ok(Self { queue: Some(OverflowQueue::default()), ..Self::new(Some(batches), Some(thread)) })
    }

    fn new(batches: Option<SyncSender<Vec<u8>>>, thread: Option<JoinHandle<io::Result<()>>>) -> Self {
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

    /// Queues a chunk of the header or snapshot. Returns the chunk as `Err` if the queue is full.
    pub(crate) fn try_write_snapshot(&mut self, chunk: Vec<u8>) -> Result<(), Vec<u8>> {
        if chunk.is_empty() {
            return Ok(());
        }
        match self.batches.as_ref().map(|batches| batches.try_send(chunk)) {
            Some(Err(TrySendError::Full(chunk))) => return Err(chunk),
            Some(Err(TrySendError::Disconnected(_))) => self.batches = None,
            Some(Ok(())) | None => {}
        }
        Ok(())
    }

    /// Marks the snapshot as complete, and starts writing the buffered records.
    pub(crate) fn finish_snapshot(&mut self) {
        if let Some(queue) = &mut self.queue {
            queue.is_snapshot_complete = true;
            queue.chunks.push_front(Vec::new());
        }
        self.drain_queue();
    }

    /// Returns whether the recorder can no longer write.
    pub(crate) fn has_failed(&self) -> bool {
        self.batches.is_none() || self.thread.as_ref().is_some_and(JoinHandle::is_finished)
    }

    /// Returns the size of the encoded records so far, in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    fn drain_queue(&mut self) {
        let Some(queue) = &mut self.queue else { return };
        while queue.is_snapshot_complete
            && let Some(chunk) = queue.chunks.pop_front()
        {
            let len = chunk.len();
            match self.batches.as_ref().map(|batches| batches.try_send(chunk)) {
                Some(Ok(())) => queue.bytes -= len,
                Some(Err(TrySendError::Full(chunk))) => {
                    queue.chunks.push_front(chunk);
                    break;
                }
                Some(Err(TrySendError::Disconnected(_))) | None => {
                    self.batches = None;
                    break;
                }
            }
        }
        if queue.bytes > MAX_OVERFLOW_BYTES {
            tracing::warn!("the disk is too slow for the recording; the history will have a gap");
            self.batches = None;
        }
        if self.batches.is_none() {
            queue.bytes = 0;
            queue.chunks = VecDeque::new();
        }
    }

    /// Ends a history recording without blocking, and returns its writer thread. A detached thread forwards
    /// the buffered records.
    pub(crate) fn finish_in_background(mut self) -> Option<JoinHandle<io::Result<()>>> {
        if !self.batch.is_empty() {
            self.send_batch();
        }
        self.send(logfile::encode_end(self.records));
        let queue = self.queue.take()?;
        let batches = self.batches.take()?;
        if queue.is_snapshot_complete && !queue.chunks.is_empty() {
            let send_remaining = move || queue.chunks.into_iter().try_for_each(|chunk| batches.send(chunk));
            let _ = std::thread::Builder::new().name("recorder-drain".into()).spawn(send_remaining);
        }
        self.thread.take()
    }

    /// Starts a standalone recording at `path` and writes its snapshot. Call this after all other fallible
    /// setup, because it overwrites an existing recording.
    pub(crate) fn create(
        path: &Path,
        snapshot_bytes: u64,
        chunks: impl IntoIterator<Item = Vec<u8>>,
    ) -> io::Result<Self> {
        let file = outfile::create(path, Content::Recording).map_err(io::Error::other)?;
        let mut file = BufWriter::with_capacity(1 << 20, file);
        file.write_all(&logfile::encode_header(snapshot_bytes))?;
        chunks.into_iter().try_for_each(|chunk| file.write_all(&chunk))?;
        let (batches, inbox) = sync_channel::<Vec<u8>>(MAX_QUEUED_BATCHES);
        let log_path = path.to_owned();
        let thread = std::thread::Builder::new().name("recorder".into()).spawn(move || {
            let written = write_batches(&inbox, &mut file);
            if let Err(error) = &written {
                tracing::error!(path = %log_path.display(), %error, "cannot write the recording; the workload continues without it");
            }
            written
        })?;
        Ok(Self::new(Some(batches), Some(thread)))
    }

    /// Appends a record. `read` is the data of a local disk read, which the log omits.
    pub(crate) fn append(&mut self, record: &Record, read: Option<&[u8]>) {
        if self.queue.is_some() && self.batches.is_none() {
            return;
        }
        let mut record = record.clone();
        if let (RecordBody::DiskDoneWithoutData { slot, request, status }, Some(data)) = (&record.body, read) {
            let done = Input::DiskDone { slot: *slot, request: *request, status: *status, data: data.to_vec() };
            record.body = RecordBody::Input(done);
        }
        self.records += 1;
        // Recordings omit the log's output barrier records, so the records are renumbered.
        record.lsn = pollux_types::Lsn(self.records);
        self.batch_bytes += match &record.body {
            RecordBody::Input(Input::DiskDone { data, .. }) => data.len(),
            RecordBody::Input(Input::Frames { frames, .. }) => frames.as_bytes().len(),
            _ => 0,
        };
        self.batch.push(record);
        if self.batch.len() >= BATCH_RECORDS || self.batch_bytes >= BATCH_BYTES {
            self.send_batch();
        }
    }

    /// Sends the current batch if it has reached [`MAX_BATCH_AGE`]. Call this once per iteration.
    pub(crate) fn tick(&mut self, now: HostTime) {
        self.drain_queue();
        if self.batch.is_empty() {
            return;
        }
        let since = *self.batch_since.get_or_insert(now);
        if now.since(since) >= MAX_BATCH_AGE {
            self.send_batch();
        }
    }

    fn send_batch(&mut self) {
        self.batch_since = None;
        self.batch_bytes = 0;
        let bytes = logfile::encode_records(std::mem::take(&mut self.batch));
        self.send(bytes);
    }

    fn send(&mut self, bytes: Vec<u8>) {
        self.bytes += bytes.len() as u64;
        if let Some(queue) = &mut self.queue {
            queue.bytes += bytes.len();
            queue.chunks.push_back(bytes);
            return self.drain_queue();
        }
        if self.batches.as_ref().is_some_and(|batches| batches.send(bytes).is_err()) {
            self.batches = None;
        }
    }

    /// Ends the recording and waits for the writer thread.
    pub(crate) fn finish(mut self) -> io::Result<()> {
        if !self.batch.is_empty() {
            self.send_batch();
        }
        let end = logfile::encode_end(self.records);
        self.send(end);
        self.batches = None;
        match self.thread.take().map(JoinHandle::join) {
            Some(Ok(written)) => written,
            Some(Err(_)) => Err(io::Error::other("the recorder thread panicked")),
            None => Ok(()),
        }
    }
}

/// Writes batches until the channel is closed, and flushes whenever the channel is empty.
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
    use pollux_types::nanos;
    use pollux_types::{Icount, Lsn};
    use std::sync::mpsc::{Sender, channel};
    use std::time::Duration;

    /// A writer that sends its buffered bytes to a channel on each flush.
    struct FlushRecorder(Vec<u8>, Sender<Vec<u8>>);

    impl Write for FlushRecorder {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.extend_from_slice(bytes);
            Ok(bytes.len())
        }
        fn flush(&mut self) -> io::Result<()> {
            self.1.send(std::mem::take(&mut self.0)).map_err(io::Error::other)
        }
    }

    #[test]
    fn writer_flushes_when_idle() {
        let (batches, inbox) = sync_channel(4);
        let (sender, flushes) = channel();
        let thread = std::thread::spawn(move || write_batches(&inbox, &mut FlushRecorder(Vec::new(), sender)));
        batches.send(b"killed after this".to_vec()).expect("send the message");
        let mut flushed = Vec::new();
        while flushed != b"killed after this" {
            flushed.extend(flushes.recv_timeout(Duration::from_secs(60)).expect("receive before the timeout"));
        }
        drop(batches);
        thread.join().expect("join the thread").expect("write the batches");
    }

    #[test]
    fn partial_batch_is_sent_after_max_age() {
        let (batches, inbox) = sync_channel(4);
        let mut recorder = Recorder::new(Some(batches), None);
        recorder.append(&Record { lsn: Lsn(1), icount: Icount(1), body: RecordBody::Progress }, None);
        recorder.tick(HostTime(1_000));
        recorder.tick(HostTime(999 + nanos(MAX_BATCH_AGE)));
        assert!(inbox.try_recv().is_err(), "a recent batch must be kept");
        recorder.tick(HostTime(1_000 + nanos(MAX_BATCH_AGE)));
        assert!(inbox.try_recv().is_ok(), "an old batch must be sent");
        recorder.tick(HostTime(1_000 + 3 * nanos(MAX_BATCH_AGE)));
        assert!(inbox.try_recv().is_err(), "an empty batch must not be sent");
    }
}
