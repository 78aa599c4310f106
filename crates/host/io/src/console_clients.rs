//! Tracks the clients that are attached to a console, and keeps recent output for clients that attach later.
//!
//! Each client has its own queue, so a client that stops reading loses only its own output.

use crate::events::EventSender;
use crate::queue::{ItemKind, OutputQueue};
use pollux_fs::socket;
use pollux_replication::Event;
use pollux_types::ConsoleId;
use pollux_view::{OutputLog, OutputStream};
use rustix::event::{PollFd, PollFlags, poll};
use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Instant, UNIX_EPOCH};

/// Bytes of earlier output that a client gets when it attaches.
const BACKLOG_BYTES: usize = 64 * 1024;
const MAX_CLIENTS: usize = 8;

/// The clients of one console. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct ConsoleClients {
    state: Arc<Mutex<ClientsState>>,
    /// Locked after `state`. The thread of a client may read it while `state` is locked.
    log: Arc<Mutex<OutputLog>>,
}

#[derive(Debug, Default)]
struct ClientsState {
    last_id: u64,
    queues: BTreeMap<u64, OutputQueue>,
}

/// An attached client. Dropping it detaches the client.
#[derive(Debug)]
pub struct Subscription(ConsoleClients, u64);

impl Drop for Subscription {
    fn drop(&mut self) {
        // Dropping a queue waits for its thread, which must not happen under the lock.
        let queue = self.0.lock().queues.remove(&self.1);
        drop(queue);
    }
}

impl ConsoleClients {
    fn lock(&self) -> MutexGuard<'_, ClientsState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the recent output, with the times of this host. The console waits while it is locked.
    pub fn log(&self) -> MutexGuard<'_, OutputLog> {
        self.log.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Passes the last 64 KiB and all further output to `write`, on a separate thread, until `write` returns
    /// false.
    ///
    /// Fails if eight clients are already attached.
    pub fn subscribe(&self, mut write: impl FnMut(&[u8]) -> bool + Send + 'static) -> io::Result<Subscription> {
        let mut state = self.lock();
        if state.queues.len() >= MAX_CLIENTS {
            return Err(io::Error::other(format!("{MAX_CLIENTS} clients are attached already")));
        }
        let queue = OutputQueue::spawn("client-out".into(), ItemKind::Bytes, move |batch| write(&batch.concat()))?;
        queue.try_push(self.log().tail(BACKLOG_BYTES));
        state.last_id += 1;
        let id = state.last_id;
        state.queues.insert(id, queue);
        Ok(Subscription(self.clone(), id))
    }

    /// Serves the raw bytes of console `id` on a Unix socket at `path`. Input goes to `events`.
    pub(crate) fn serve(&self, path: &Path, id: ConsoleId, events: &EventSender) -> io::Result<()> {
        let listener = socket::bind(path)?;
        let clients = self.clone();
        let events = events.clone();
        std::thread::Builder::new().name("console".into()).spawn(move || {
            socket::serve(&listener, "console socket", |stream| {
                if let Err(error) = clients.attach(&stream, id, events.clone()) {
                    let _ = stream.set_nonblocking(true);
                    let _ = write!(&stream, "[pollux: cannot attach to the console: {error}]\r\n");
                }
            })
        })?;
        Ok(())
    }

    fn attach(&self, stream: &UnixStream, id: ConsoleId, events: EventSender) -> io::Result<()> {
        let reader = stream.try_clone()?;
        let mut writer = stream.try_clone()?;
        let subscription = self.subscribe(move |bytes| writer.write_all(bytes).is_ok())?;
        std::thread::Builder::new().name("console-client".into()).spawn(move || {
            forward_input(&reader, id, &events);
            // A client that has closed only its writing half still reads.
            while poll(&mut [PollFd::new(&reader, PollFlags::empty())], None) == Err(rustix::io::Errno::INTR) {}
            // Interrupts a write that the queue's thread may be blocked in.
            let _ = reader.shutdown(Shutdown::Both);
            drop(subscription);
        })?;
        Ok(())
    }

    /// Queues output for every client. Never blocks on a client.
    pub(crate) fn broadcast(&self, bytes: &[u8]) {
        let state = self.lock();
        let time_ns = UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos() as u64;
        self.log().append(OutputStream::Stdout, time_ns, bytes);
        for queue in state.queues.values() {
            _ = queue.try_push(bytes.to_vec());
        }
    }

    /// Closes the queues of all clients. Queued output is still written.
    pub(crate) fn close(&self) {
        for queue in self.lock().queues.values_mut() {
            queue.close();
        }
    }

    /// After [`ConsoleClients::close`], waits until the queued output is written, at most until `deadline`.
    pub(crate) fn wait_closed(&self, deadline: Instant) {
        for queue in self.lock().queues.values() {
            _ = queue.wait_closed(deadline);
        }
    }
}

fn forward_input(mut reader: &UnixStream, id: ConsoleId, events: &EventSender) {
    let mut buffer = [0u8; 1024];
    loop {
        match reader.read(&mut buffer) {
            Ok(n @ 1..) if events.send(Event::Console { console: id, bytes: buffer[..n].to_vec() }).is_ok() => {}
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Ok(_) | Err(_) => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::events::inbox;
    use std::time::Duration;

    struct TestConsole {
        clients: ConsoleClients,
        path: std::path::PathBuf,
        inbox: crate::events::Inbox,
        _directory: tempfile::TempDir,
    }

    fn test_console() -> TestConsole {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let path = directory.path().join("console");
        let (events, inbox) = inbox();
        let clients = ConsoleClients::default();
        clients.serve(&path, ConsoleId::Uart, &events).expect("serve the console socket");
        TestConsole { clients, path, inbox, _directory: directory }
    }

    impl TestConsole {
        fn attach(&self) -> UnixStream {
            let stream = UnixStream::connect(&self.path).expect("connect to the socket");
            stream.set_read_timeout(Some(Duration::from_secs(20))).expect("set the read timeout");
            stream
        }
        fn wait_for_client_count(&self, count: usize) {
            let started = Instant::now();
            while self.clients.lock().queues.len() != count {
                assert!(started.elapsed() < Duration::from_secs(20), "timed out waiting for {count} attached clients");
                std::thread::sleep(Duration::from_millis(2));
            }
        }
    }

    fn read_until(stream: &mut UnixStream, expected: &[u8]) {
        let mut received = Vec::new();
        let mut buffer = [0; 65536];
        while !received.windows(expected.len()).any(|bytes| bytes == expected) {
            let n = stream.read(&mut buffer).expect("read before the timeout");
            assert!(n > 0, "connection closed after {:?}", String::from_utf8_lossy(&received));
            received.extend_from_slice(&buffer[..n]);
        }
    }

    #[test]
    fn idle_client_frees_slot_on_disconnect() {
        let console = test_console();
        for _ in 0..3 * MAX_CLIENTS {
            let stream = console.attach();
            console.wait_for_client_count(1);
            drop(stream);
            console.wait_for_client_count(0);
        }
        let all: Vec<_> = (0..MAX_CLIENTS).map(|_| console.attach()).collect();
        console.wait_for_client_count(MAX_CLIENTS);
        read_until(&mut console.attach(), b"attached already");
        drop(all);
        console.wait_for_client_count(0);
        let mut stream = console.attach();
        console.wait_for_client_count(1);
        console.clients.broadcast(b"login: ");
        read_until(&mut stream, b"login: ");
    }

    #[test]
    fn stalled_client_does_not_block_others() {
        let console = test_console();
        let mut stalled = console.attach();
        let mut active = console.attach();
        console.wait_for_client_count(2);
        for _ in 0..256 {
            console.clients.broadcast(&[b'.'; 65536]);
        }
        let reader = std::thread::spawn(move || read_until(&mut active, b"still here"));
        while !reader.is_finished() {
            console.clients.broadcast(b"still here");
            std::thread::sleep(Duration::from_millis(5));
        }
        reader.join().expect("the active client keeps receiving");
        let started = Instant::now();
        // The stalled client drains its queued output, and then receives new output.
        stalled.set_read_timeout(Some(Duration::from_millis(100))).expect("set the read timeout");
        let mut buffer = [0; 65536];
        while stalled.read(&mut buffer).is_ok_and(|n| n > 0) {
            assert!(started.elapsed() < Duration::from_secs(20));
        }
        stalled.set_read_timeout(Some(Duration::from_secs(20))).expect("set the read timeout");
        console.clients.broadcast(b"good morning");
        read_until(&mut stalled, b"good morning");
    }

    #[test]
    fn half_closed_client_still_receives_output() {
        let console = test_console();
        let mut stream = console.attach();
        stream.write_all(b"reboot\n").expect("write the data");
        stream.shutdown(Shutdown::Write).expect("shut down the write half");
        let event = console.inbox.wait(Duration::from_secs(20));
        assert!(matches!(event, Some(Event::Console { bytes, .. }) if bytes == b"reboot\n"));
        std::thread::sleep(Duration::from_millis(50));
        console.clients.broadcast(b"bye");
        read_until(&mut stream, b"bye");
    }
}
