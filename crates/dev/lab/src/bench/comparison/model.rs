//! A minimal model of Pollux's design around a server on the host's kernel. It shows what the design costs if the
//! library OS is exactly as fast as Linux.
//!
//! The server has one core. A thread on that core stands for the replica, and copies frames between two TAP devices.
//! With a backup, it also sends the received frames over a TCP connection, and holds the server's frames until they are
//! acknowledged. An idle link has heartbeats. A thread on the other core then uses as much CPU time as the server, as a replay does.

use anyhow::{Context, Result};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::thread::{CpuSet, sched_setaffinity};
use rustix::time::{ClockId, clock_gettime};
use std::collections::VecDeque;
use std::fs::{self, DirEntry, File};
use std::io::{self, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

/// The core of the server and the relay, and that of the replay.
pub const SERVER_CORE: usize = 0;
const REPLAY_CORE: usize = 1;
const RELAY_THREAD: &str = "model-relay";
/// Pollux's default.
const HEARTBEAT_INTERVAL: Timespec = Timespec { tv_sec: 0, tv_nsec: 50_000_000 };
/// How often the replay looks for work while the server is busy, and while it is idle.
const REPLAY_INTERVALS: [Duration; 2] = [Duration::from_millis(1), Duration::from_millis(250)];

/// The model's threads, which end on drop.
pub struct Model {
    is_stopping: Arc<AtomicBool>,
    threads: Vec<JoinHandle<Result<()>>>,
}

fn pin_to(core: usize) -> Result<()> {
    let mut cpus = CpuSet::new();
    cpus.set(core);
    sched_setaffinity(None, &cpus).with_context(|| format!("cannot use core {core}"))
}

impl Model {
    /// Relays between the clients' device and the server's. `server_cpu_us` adds a backup, and returns the server's CPU
    /// time so far.
    pub fn start(devices: [File; 2], server_cpu_us: Option<impl Fn() -> Result<f64> + Send + 'static>) -> Result<Self> {
        let (mut model, mut link) = (Self { is_stopping: Arc::default(), threads: Vec::new() }, None);
        if let Some(server_cpu_us) = server_cpu_us {
            let listener = TcpListener::bind("127.0.0.1:0")?;
            let (primary, backup) = (TcpStream::connect(listener.local_addr()?)?, listener.accept()?.0);
            primary.set_nodelay(true).and_then(|()| backup.set_nodelay(true))?;
            link = Some(primary);
            model.spawn("acknowledge", move |_| Ok(acknowledge(&backup)?))?;
            model.spawn("replay", move |is_stopping| replay(server_cpu_us, is_stopping))?;
        }
        model.spawn(RELAY_THREAD, move |is_stopping| relay(&devices, link.as_ref(), is_stopping))?;
        Ok(model)
    }

    fn spawn(&mut self, name: &str, work: impl FnOnce(&AtomicBool) -> Result<()> + Send + 'static) -> io::Result<()> {
        let is_stopping = self.is_stopping.clone();
        self.threads.push(std::thread::Builder::new().name(name.into()).spawn(move || work(&is_stopping))?);
        Ok(())
    }

    /// Returns the CPU time of the relay so far, in µs.
    pub fn cpu_us(&self) -> Result<f64> {
        let read = |task: &DirEntry, file| fs::read_to_string(task.path().join(file)).unwrap_or_default();
        let relay = fs::read_dir("/proc/self/task")?.flatten().find(|task| read(task, "comm").trim() == RELAY_THREAD);
        let statistics = read(&relay.context("the relay has exited")?, "schedstat");
        Ok(statistics.split(' ').next().unwrap_or_default().parse::<f64>().context("cannot parse schedstat")? / 1e3)
    }

    /// Returns whether no thread has failed.
    pub fn is_running(&self) -> bool {
        !self.threads.iter().any(JoinHandle::is_finished)
    }
}

impl Drop for Model {
    fn drop(&mut self) {
        self.is_stopping.store(true, Ordering::Relaxed);
        self.threads.drain(..).for_each(|thread| _ = thread.join());
    }
}

fn relay([clients, server]: &[File; 2], link: Option<&TcpStream>, is_stopping: &AtomicBool) -> Result<()> {
    pin_to(SERVER_CORE)?;
    // A message on the link is a length and that many bytes. Each byte in the other direction acknowledges one.
    let (mut buffer, mut message, mut held) = (vec![0; 1 << 17], vec![0; 4], VecDeque::<Vec<Vec<u8>>>::new());
    // A device that is down drops frames.
    let send = |mut device: &File, frame: &[u8]| _ = device.write(frame);
    while !is_stopping.load(Ordering::Relaxed) {
        let mut fds = Vec::from([clients, server].map(|device| PollFd::new(device, PollFlags::IN)));
        fds.extend(link.map(|link| PollFd::new(link, PollFlags::IN)));
        let is_idle = rustix::io::retry_on_intr(|| poll(&mut fds, Some(&HEARTBEAT_INTERVAL)))? == 0;
        let is_readable = |index: usize| fds.get(index).is_some_and(|fd| !fd.revents().is_empty());
        if let Some(mut link) = link.filter(|_| is_readable(2)) {
            held.drain(..link.read(&mut buffer)?).flatten().for_each(|frame| send(clients, &frame));
        }
        while is_readable(0)
            && let Ok(len) = (&*clients).read(&mut buffer)
        {
            send(server, &buffer[..len]);
            message.extend(link.map_or(&[][..], |_| &buffer[..len]));
        }
        let mut outputs = Vec::new();
        while is_readable(1)
            && let Ok(len) = (&*server).read(&mut buffer)
        {
            if link.is_some() { outputs.push(buffer[..len].to_vec()) } else { send(clients, &buffer[..len]) }
        }
        if let Some(mut link) = link.filter(|_| is_idle || !outputs.is_empty()) {
            let len = message.len() as u32 - 4;
            message[..4].copy_from_slice(&len.to_le_bytes());
            link.write_all(&message)?;
            message.truncate(4);
            held.push_back(outputs);
        }
    }
    Ok(())
}

/// Acknowledges each message, until the link is closed.
fn acknowledge(mut link: &TcpStream) -> io::Result<()> {
    let (mut reader, mut len) = (BufReader::new(link), [0; 4]);
    loop {
        reader.read_exact(&mut len)?;
        io::copy(&mut reader.by_ref().take(u32::from_le_bytes(len).into()), &mut io::sink())?;
        link.write_all(&[0])?;
    }
}

fn replay(server_cpu_us: impl Fn() -> Result<f64>, is_stopping: &AtomicBool) -> Result<()> {
    pin_to(REPLAY_CORE)?;
    let cpu_us = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default().as_secs_f64() * 1e6;
    let mut busy_at = Instant::now();
    while !is_stopping.load(Ordering::Relaxed) {
        let due_us = server_cpu_us()?;
        if cpu_us() >= due_us {
            std::thread::sleep(REPLAY_INTERVALS[usize::from(busy_at.elapsed() > REPLAY_INTERVALS[1])]);
        } else {
            busy_at = Instant::now();
        }
        while cpu_us() < due_us && !is_stopping.load(Ordering::Relaxed) {}
    }
    Ok(())
}
