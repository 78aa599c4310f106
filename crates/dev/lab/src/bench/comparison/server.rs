//! Runs a row's program on one system, and accounts for its CPU time.
//!
//! Each host has a control group, which counts the CPU time of all its processes, including those that have exited. On
//! every system, the program's `/data` is on the same file system of the host.

use super::System;
use super::environment::Environment;
use super::group::{GROUP_EXIT_TIMEOUT, Group};
use super::rows::{PORT, Row, SERVER_FUNCTIONS};
use crate::link::Link;
use crate::measure::workload::{self, DISK_DIRECTORY, Side, Workload};
use crate::process::{Process, output_of};
use crate::wire::LinkConditions;
use anyhow::{Result, ensure};
use pollux_demo::processes::command_with_prefix;
use pollux_testbed::{HostNetwork, Signal, wait_until};
use std::fs::{self, File};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};
use tempfile::TempDir;

const VOLUME_SIZE: &str = "1G";
/// Runs the arguments in the root `$0`.
const CHROOT_SCRIPT: &str = r#"mount --rbind /dev "$0/dev"; mount -t proc proc "$0/proc"; exec chroot "$0" "$@""#;

/// Returns a command that runs its further arguments in namespaces of their own, after `prefix`. All their processes end
/// with the command, and that with the calling thread.
pub fn contained_command(prefix: &[String]) -> Command {
    let mut command = command_with_prefix(prefix, Path::new("setpriv"));
    command.args(["--pdeathsig", "KILL", "unshare", "--pid", "--ipc", "--mount", "--kill-child"]);
    command.stdin(Stdio::null());
    command
}

enum Instance {
    Linux { process: Process, command: Box<Command> },
    Pollux { workload: Box<Workload>, args: Vec<String> },
}

/// A running server. The fields are dropped in their order.
pub struct Server {
    instance: Instance,
    primary_group: Group,
    backup_group: Group,
    directory: TempDir,
    /// That of the backup's host, if it is delayed.
    link: Option<Link>,
    network: Arc<HostNetwork>,
}

impl Server {
    /// Starts the program of `row`, and moves the calling thread into the server's network namespace. `pollux` is the
    /// binary of both hosts.
    pub fn start(row: &Row, system: System, pollux: &Path, environment: &Environment) -> Result<Self> {
        static STARTS: AtomicU32 = AtomicU32::new(0);
        let id = STARTS.fetch_add(1, Ordering::Relaxed);
        // A network namespace of its own gives each server a free port, and no sockets in TIME_WAIT.
        let is_distant = row.round_trip_us > 0 && system == System::Protected;
        let hosts = if is_distant { workload::HOSTS } else { 0 };
        let network = Arc::new(HostNetwork::create(&format!("bench{id}"), hosts)?);
        network.enter(network.hub())?;
        let scratch = &environment.scratch;
        let archive = &environment.roots.archive(row.program, scratch)?;
        let directory = tempfile::Builder::new().prefix("pollux-bench-").tempdir_in(DISK_DIRECTORY)?;
        let primary_group = Group::create(scratch, &format!("primary{id}"))?;
        let backup_group = Group::create(scratch, &format!("backup{id}"))?;
        let primary_prefix = [primary_group.prefix(), environment.server_prefix.clone()].concat();
        let script = format!("{SERVER_FUNCTIONS}\nMIB={}\n{}", row.resident_mib, row.program.start);
        let program = ["/usr/bin/sh".to_owned(), "-ec".into(), script];
        let instance = if system == System::Linux {
            let mut command = Box::new(chroot_command(row, archive, directory.path(), &primary_prefix, &program)?);
            Instance::Linux { process: Process::spawn(&mut command)?, command }
        } else {
            let mut layout = workload::layout(is_distant.then(|| network.clone()))?;
            for host in &mut layout.hosts {
                host.pollux = pollux.into();
            }
            layout.hosts[Side::Primary.host()].wrapper = primary_prefix;
            layout.hosts[Side::Backup.host()].wrapper = backup_group.prefix();
            let mut args = vec![
                format!("--publish={PORT}:{PORT}"),
                format!("--volume={}/data.img:/data,size={VOLUME_SIZE}", directory.path().display()),
                format!("--rootfs={}", archive.display()),
            ];
            if row.cpus > 1 {
                args.push(format!("--parallel-threads={}", row.cpus));
            }
            args.push("--".into());
            args.extend(program);
            Instance::Pollux { workload: Box::new(Workload::start(layout, system == System::Protected, &args)?), args }
        };
        // Otherwise the program's first `fsync` would wait for the files that the start has written.
        rustix::fs::syncfs(File::open(directory.path())?)?;
        Ok(Self { instance, primary_group, backup_group, directory, link: None, network })
    }

    /// Delays the frames to and from the backup's host, if there is one, by half of `round_trip` each.
    pub fn add_round_trip(&mut self, round_trip: Duration) -> Result<()> {
        if round_trip.is_zero() || self.protected_status()?.is_none() {
            return Ok(());
        }
        let link = self.link.insert(Link::create(self.network.clone(), Side::Backup.host(), 0)?);
        link.set_conditions(LinkConditions { delay: round_trip / 2, ..LinkConditions::default() })
    }

    /// Moves the calling thread into the server's network namespace.
    pub fn enter_network(&self) -> Result<()> {
        self.network.enter(self.network.hub())
    }

    /// Returns the IDs of a host's processes.
    pub fn processes(&self, side: Side) -> Result<Vec<u32>> {
        match side {
            Side::Primary => self.primary_group.processes(),
            Side::Backup => self.backup_group.processes(),
        }
    }

    pub fn address(&self) -> SocketAddr {
        match &self.instance {
            Instance::Linux { .. } => (Ipv4Addr::LOCALHOST, PORT).into(),
            Instance::Pollux { workload, .. } => workload.published(PORT),
        }
    }

    /// Returns the proportional set size of the program, or of its primary with the cache of its volume. The daemon and
    /// the gateway, which all workloads of a host share, do not count. Source: proc_pid_smaps(5).
    pub fn memory_bytes(&self) -> Result<u64> {
        let mut total = 0;
        // Workers map only a part of their memory file, and the replica none.
        let mut memory_file_bytes = 0;
        for pid in self.primary_group.processes()? {
            let read = |name: &str| fs::read_to_string(format!("/proc/{pid}/{name}")).unwrap_or_default();
            let sizes = read("smaps_rollup");
            let size = |key: &str| {
                let kib = sizes
                    .lines()
                    .find_map(|line| line.strip_prefix(key)?.strip_suffix("kB")?.trim().parse::<u64>().ok());
                kib.unwrap_or(0) << 10
            };
            let command = read("cmdline");
            if command.contains("\0guest-process\0") {
                memory_file_bytes = fs::metadata(format!("/proc/{pid}/fd/1"))?.blocks() * 512;
            }
            match self.instance {
                Instance::Linux { .. } => total += size("Pss:"),
                Instance::Pollux { .. } if command.contains("\0serve\0") => {}
                Instance::Pollux { .. } => total += size("Pss_Anon:") + size("Pss_File:"),
            }
        }
        Ok(total + memory_file_bytes)
    }

    /// Opens the memory file of the primary, unless the program runs on Linux.
    pub fn memory_file(&self) -> Result<Option<File>> {
        for pid in self.primary_group.processes()? {
            if fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default().contains("\0guest-process\0") {
                return Ok(Some(File::open(format!("/proc/{pid}/fd/1"))?));
            }
        }
        Ok(None)
    }

    /// Ends the server and creates it again. Returns when the new one was started.
    pub fn start_again(&mut self) -> Result<Instant> {
        let address = self.address();
        match &mut self.instance {
            Instance::Linux { process, command } => {
                process.signal(Signal::KILL)?;
                wait_until(GROUP_EXIT_TIMEOUT, || Ok(TcpStream::connect(address).err()))?;
                let started = Instant::now();
                *process = Process::spawn(command)?;
                Ok(started)
            }
            Instance::Pollux { workload, args } => {
                output_of(workload.command(Side::Primary).args([
                    "rm",
                    "--force",
                    "--volumes",
                    "--yes",
                    workload::NAME,
                ]))?;
                let started = Instant::now();
                workload.run(args)?;
                workload.wait_until_running()?;
                Ok(started)
            }
        }
    }

    /// Adds a backup, and waits until it protects the primary.
    pub fn protect(&mut self) -> Result<()> {
        let Instance::Pollux { workload, .. } = &mut self.instance else {
            anyhow::bail!("cannot protect a program on Linux")
        };
        workload.set_protected(true)
    }

    /// Fails if the server has exited, or has lost its backup.
    pub fn check(&mut self) -> Result<()> {
        match &mut self.instance {
            Instance::Linux { process, .. } => {
                ensure!(process.is_running(), "the server has exited");
                Ok(())
            }
            Instance::Pollux { workload, .. } => workload.check(),
        }
    }

    /// Waits until the backup, if there is one, has replayed what the server has done so far.
    pub fn wait_for_replay(&self, timeout: Duration) -> Result<()> {
        let Instance::Pollux { workload, .. } = &self.instance else { return Ok(()) };
        workload.wait_for_replay(timeout)
    }

    /// Returns a current status of the primary, if it should have a backup.
    pub fn protected_status(&self) -> Result<Option<pollux_api::ReplicaStatus>> {
        match &self.instance {
            Instance::Pollux { workload, .. } if workload.is_protected() => {
                // A replica updates its status ten times a second.
                std::thread::sleep(Duration::from_millis(110));
                workload.status(Side::Primary).map(Some)
            }
            _ => Ok(None),
        }
    }

    /// Returns the CPU time of the primary's host and of the backup's so far, in µs.
    pub fn cpu_us(&self) -> Result<[f64; 2]> {
        Ok([self.primary_group.cpu_us()?, self.backup_group.cpu_us()?])
    }

    /// Returns the last lines of the server's logs.
    pub fn logs(&self) -> String {
        match &self.instance {
            Instance::Linux { .. } => output_of(Command::new("tail").arg(self.directory.path().join("log")))
                .unwrap_or_else(|error| error.to_string()),
            Instance::Pollux { workload, .. } => workload.log_tails(),
        }
    }
}

/// Unpacks `archive`, and returns the command that runs `program` in it.
fn chroot_command(
    row: &Row,
    archive: &Path,
    directory: &Path,
    prefix: &[String],
    program: &[String],
) -> Result<Command> {
    let root = directory.join("root");
    fs::create_dir(&root)?;
    output_of(Command::new("tar").arg("-xf").arg(archive).arg("-C").arg(&root))?;
    let mut command = contained_command(prefix);
    if row.is_on_one_core {
        command.args(["taskset", "-c", "0"]);
    }
    command.args(["sh", "-ec", CHROOT_SCRIPT]).arg(root).args(program);
    let log = File::create(directory.join("log"))?;
    command.stdout(log.try_clone()?).stderr(log);
    Ok(command)
}
