//! The demo's processes, each a `pollux` of its own: a switch, and three hosts. The VM runs on one, has its backup on the
//! next, and the third one waits to be its backup when one of them has died.

use super::DemoArgs;
use crate::guest_files::{GuestFiles, VOLUME_AT, VOLUME_BYTES};
use crate::processes::{free, spawn, status_of, wait_for};
use anyhow::{Context, Result, bail, ensure};
use pollux_host::control::{Request, ask};
use pollux_host::status::Status;
use pollux_host::volume;
use pollux_store::ArbiterPlace;
use pollux_trust::Policy;
use std::cell::RefCell;
use std::fs::File;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

/// The embedded guest, part of this binary.
const TINY_ELF: &[u8] = include_bytes!(concat!(env!("CARGO_MANIFEST_DIR"), "/../../../guests/tiny/tiny.elf"));
/// Disk of the embedded guest.
const TINY_DISK_BYTES: u64 = 8 << 20;
/// The hosts.
const NAMES: [&str; 3] = ["host1", "host2", "host3"];
/// How long a VM may take to be protected again: its disk may have to be copied as a whole, and where a busy host has let a
/// backup come to nothing, that one is left alone for a while.
const PROTECTED_PATIENCE: Duration = Duration::from_secs(300);
/// How often to look.
const LOOK_EVERY: Duration = Duration::from_millis(10);

/// What every replica is told.
struct Words {
    net: String,
    arbiter: ArbiterPlace,
    engine: Option<String>,
    /// Each host's own.
    disks: [PathBuf; 3],
}

/// The running processes and the folder they work in.
pub struct Fleet {
    folder: Option<tempfile::TempDir>,
    path: PathBuf,
    words: Words,
    switch: RefCell<Child>,
    hosts: Vec<RefCell<Child>>,
    /// Where each host's backup listens.
    addresses: [String; 3],
    service: SocketAddr,
    started: Instant,
    vm: String,
    /// Whether the first host has, which runs the VM at first.
    has_died: bool,
}

/// Where a protected VM runs.
pub struct Seat {
    host: usize,
    /// The host.
    pub name: &'static str,
    /// The process there.
    pub pid: u32,
    /// The host of its backup.
    pub backup: &'static str,
    /// What the live side says of itself.
    pub status: Status,
}

/// What `pollux run` is told of the guest.
fn guest_words(c: &mut Command, args: &DemoArgs, guest: &GuestFiles, kernel: &Path, disk: &Path) {
    if let Some((root, words)) = &guest.program {
        c.arg("--native").arg("--root").arg(root);
        c.arg("--volume").arg(format!("{}:{VOLUME_AT}", disk.display()));
        c.arg("--").args(*words);
        return;
    }
    c.arg("--kernel").arg(kernel).args(["--harts", &args.harts.to_string()]);
    if let Some(initrd) = &guest.initrd {
        c.arg("--initrd").arg(initrd);
    }
    c.args(["--append", &guest.command_line]).args(args.engine.iter().flat_map(|e| ["--engine", e]));
    c.arg("--disk").arg(disk);
}

/// Where a host looks for a backup: the next host, then the one behind it.
fn others(addresses: &[String; 3], host: usize) -> String {
    [1, 2].map(|step| addresses[(host + step) % addresses.len()].as_str()).join(",")
}

/// Starts a host's half that waits for the VM.
fn wait_on(path: &Path, words: &Words, addresses: &[String; 3], host: usize) -> Result<RefCell<Child>> {
    let name = NAMES[host];
    let child = spawn(path, name, |c| {
        c.args(["backup", "--listen", &addresses[host], "--instance", name]);
        c.arg("--disk").arg(&words.disks[host]);
        c.args(["--backup", &others(addresses, host), "--net", &words.net]).args(&words.engine);
        c.args(["--arbiter", &words.arbiter.to_string(), "--console"]);
        c.arg(format!("file={}", path.join(format!("console-{name}")).display()));
    })?;
    let child = RefCell::new(child);
    wait_for(name, &child, || status_of(path, name).ok()?.listen)?;
    Ok(child)
}

impl Fleet {
    /// Starts all of them and waits until they stand.
    pub fn start(args: &DemoArgs, guest: &GuestFiles) -> Result<Self> {
        let folder = tempfile::Builder::new()
            .prefix("pollux-demo")
            .tempdir()
            .context("cannot make a working folder")?;
        let path = folder.path().to_owned();
        let disks = NAMES.map(|name| path.join(format!("{name}.img")));
        for disk in &disks {
            match &guest.disk {
                _ if guest.program.is_some() => volume::create(disk, VOLUME_BYTES, None)?,
                Some(source) => pollux_image::fresh_disk_copy(source, disk)
                    .with_context(|| format!("cannot copy the disk to {}", disk.display()))?,
                None => File::create(disk)?.set_len(TINY_DISK_BYTES)?,
            }
        }
        let kernel = match &guest.kernel {
            Some(kernel) => kernel.clone(),
            None => {
                let file = path.join("tiny.elf");
                std::fs::write(&file, TINY_ELF)?;
                file
            }
        };
        let switch_addr = format!("unix:{}", path.join("switch.sock").display());
        let bound = path.join("bound");
        let switch = spawn(&path, "switch", |c| {
            c.args(["switch", "--listen", &switch_addr, "--forward", guest.forward, "--bound"]).arg(&bound);
        })?;
        let switch = RefCell::new(switch);
        let service = wait_for("the switch", &switch, || {
            let text = std::fs::read_to_string(&bound).ok()?;
            text.lines().next()?.parse().ok()
        })?;
        let arbiter = args.arbiter.clone().unwrap_or_else(|| ArbiterPlace::Folder(path.join("arbiter")));
        arbiter.init(&Policy::from_environment())?;
        let engine = args.engine.as_ref().map(|engine| format!("--engine={engine}"));
        let words = Words { net: format!("switch={switch_addr}"), arbiter, engine, disks };
        let addresses = [free()?, free()?, free()?];
        let backups = [wait_on(&path, &words, &addresses, 1)?, wait_on(&path, &words, &addresses, 2)?];
        let started = Instant::now();
        // Others may have a demo at the same arbiter.
        let vm = format!("demo-{}", std::process::id());
        let primary = spawn(&path, NAMES[0], |c| {
            c.args(["run", "--name", &vm, "--backup", &others(&addresses, 0), "--net", &words.net]);
            c.args(["--arbiter", &words.arbiter.to_string(), "--memory", &args.source.memory, "--console"]);
            c.arg(format!("file={}", path.join("console").display()));
            guest_words(c, args, guest, &kernel, &words.disks[0]);
        })?;
        let hosts = [RefCell::new(primary)].into_iter().chain(backups).collect();
        let folder = Some(folder);
        Ok(Self { folder, path, words, switch, hosts, addresses, service, started, vm, has_died: false })
    }

    /// Where the service in the guest is reached from outside.
    pub fn service(&self) -> SocketAddr {
        self.service
    }

    /// Since the primary was started.
    pub fn uptime(&self) -> Duration {
        self.started.elapsed()
    }

    /// Where a host's instance is asked.
    fn socket(&self, host: usize) -> PathBuf {
        // The first one bears the VM's name until it has died.
        let name = if host == 0 && !self.has_died { &self.vm } else { NAMES[host] };
        self.path.join(format!("{name}.sock"))
    }

    /// A host's account of itself.
    fn status(&self, host: usize) -> Result<Status> {
        Ok(serde_json::from_value(ask(&self.socket(host), Request::Status)?)?)
    }

    /// Fails if a process that should run does not.
    pub fn check(&self) -> Result<()> {
        let hosts = NAMES.iter().zip(&self.hosts);
        for (name, child) in [(&"switch", &self.switch)].into_iter().chain(hosts) {
            if let Some(status) = child.borrow_mut().try_wait()? {
                let log = std::fs::read_to_string(self.path.join(format!("{name}.log"))).unwrap_or_default();
                let last: Vec<_> = log.lines().rev().take(5).collect();
                let last: Vec<_> = last.into_iter().rev().collect();
                bail!("{name} ended too early ({status}):\n{}", last.join("\n"));
            }
        }
        Ok(())
    }

    /// Waits until the VM runs somewhere with a backup that it has had at an instant or later. It may have moved by itself:
    /// a host that stands still for long is taken for dead.
    pub fn await_protected(&self, since_ns: u64) -> Result<Seat> {
        let begun = Instant::now();
        loop {
            for (host, name) in NAMES.iter().enumerate() {
                let Ok(status) = self.status(host) else { continue };
                let is_whole = status.role == "primary" && status.protected;
                let at = self.addresses.iter().position(|address| status.peer.as_ref() == Some(address));
                if let Some(backup) = at.filter(|_| is_whole && status.timeline.joined_ns >= since_ns) {
                    let pid = self.hosts[host].borrow().id();
                    return Ok(Seat { host, name, pid, backup: NAMES[backup], status });
                }
            }
            ensure!(begun.elapsed() < PROTECTED_PATIENCE, "the VM is not protected");
            std::thread::sleep(LOOK_EVERY);
        }
    }

    /// SIGKILL for the host that runs the VM, or an order to hand it over. Returns the instant.
    pub fn end(&self, live: &Seat, hands_over: bool) -> Result<u64> {
        let mut process = self.hosts[live.host].borrow_mut();
        let now = pollux_host::clock::now();
        if hands_over {
            let answer = ask(&self.socket(live.host), Request::Switchover)?;
            ensure!(answer.get("error").is_none(), "the VM is not handed over: {answer}");
        } else {
            process.kill().context("cannot kill the primary")?;
        }
        let begun = Instant::now();
        while process.try_wait()?.is_none() {
            ensure!(begun.elapsed() < PROTECTED_PATIENCE, "{} keeps the VM", live.name);
            std::thread::sleep(LOOK_EVERY);
        }
        Ok(now.0)
    }

    /// Lets hosts that have died come back, with the disks that they had.
    pub fn revive(&mut self) -> Result<()> {
        for host in 0..NAMES.len() {
            if self.hosts[host].borrow_mut().try_wait()?.is_some() {
                self.has_died |= host == 0;
                self.hosts[host] = wait_on(&self.path, &self.words, &self.addresses, host)?;
            }
        }
        Ok(())
    }

    /// Keeps the working folder and says where it is.
    pub fn keep(&mut self) -> PathBuf {
        self.folder.take().map_or_else(|| self.path.clone(), tempfile::TempDir::keep)
    }
}

impl Drop for Fleet {
    fn drop(&mut self) {
        for child in self.hosts.iter().chain([&self.switch]) {
            let mut child = child.borrow_mut();
            let _ = child.kill();
            let _ = child.wait();
        }
        // It runs nowhere now, and its name is nobody else's.
        if let Ok(mut arbiter) = self.words.arbiter.open(&Policy::from_environment()) {
            let _ = arbiter.forget(&self.vm);
        }
    }
}
