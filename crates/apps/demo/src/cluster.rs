//! A cluster of real daemons on this machine, for the demo and the test bed. It does not need root.
//!
//! Replicas outlive their daemon by design, so the process tree does not show which processes belong to a host.
//! Instead, each process inherits an environment variable that names its host. A watchdog process kills them all when
//! its pipe closes, which also happens if this process is killed.

use crate::processes::{PARENT_PID_ENV, command_with_prefix, free_address, wait_until};
use anyhow::{Context, Result, bail, ensure};
use pollux_api::{Client, ErrorCode, HostName, Role, State, WorkloadClient, WorkloadInfo, paths};
pub use rustix::process::Signal;
use rustix::process::{Pid, kill_process};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write;
use std::net::Ipv4Addr;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// The flag of `cluster join` for a host that only publishes ports: it has no memory for replicas.
pub const NO_REPLICAS_FLAG: &str = "--memory=0M";
/// The variable that marks the processes of one host. Its value is the host's directory.
const HOST_MARKER_ENV: &str = "POLLUX_LOCAL_HOST";
/// How long a daemon may take to respond after its start.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a daemon that responds is given to reach the store. It may be right not to: the store can be on a host that is
/// down.
const STORE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the processes of a host may take to exit. A guest without a backup shuts down first.
const EXIT_TIMEOUT: Duration = Duration::from_secs(90);
/// How long to wait until a workload has an up-to-date backup. Allows for a full disk copy and one retry on a busy
/// machine.
const PROTECT_TIMEOUT: Duration = Duration::from_secs(300);

/// `$1` is the marker variable and `$2` the cluster's directory. The directory is kept if any text was written to the
/// watchdog's pipe.
const WATCHDOG_SCRIPT: &str = r#"
trap '' HUP INT TERM
keep=$(cat)
while pids=$(grep -lsF "$1=$2/" /proc/[0-9]*/environ | cut -d/ -f3); [ -n "$pids" ]; do kill -KILL $pids; done
[ -n "$keep" ] || rm -rf "$2"
"#;

/// Where one host of a [`LocalCluster`] runs.
#[derive(Clone, Debug, Default)]
pub struct HostOptions {
    /// The host's binary.
    pub pollux: PathBuf,
    /// A command that executes its further arguments, such as `ip netns exec NAME`. May be empty.
    pub prefix: Vec<String>,
    /// `IP:PORT` of the daemon.
    pub address: String,
    /// Further flags of `cluster init` or `cluster join`.
    pub flags: Vec<String>,
}

/// A set of hosts named `host1`, `host2` and so on; the methods index them from 0. Dropping the cluster kills all their
/// processes.
#[derive(Debug)]
pub struct LocalCluster {
    directory: PathBuf,
    hosts: Vec<HostOptions>,
    /// Daemons that have not been reaped.
    children: Mutex<Vec<Child>>,
    watchdog: Child,
}

impl LocalCluster {
    /// Starts `hosts` daemons of the binary `pollux` on the loopback interface, with a directory as their store.
    /// After the first `replica_hosts` hosts comes one that only publishes ports.
    ///
    /// Fails if there is no free port, or as [`Self::create`] and [`Self::initialize`] do.
    pub fn start(pollux: &Path, replica_hosts: usize) -> Result<Self> {
        let mut options = Vec::new();
        for host in 0..=replica_hosts {
            let mut flags = vec!["--publish-address".into(), Self::publish_address(host).to_string()];
            if host == replica_hosts {
                flags.push(NO_REPLICAS_FLAG.into());
            }
            options.push(HostOptions { pollux: pollux.into(), prefix: Vec::new(), address: free_address()?, flags });
        }
        // Not $TMPDIR: the path of a socket has at most 107 bytes.
        let cluster = Self::create(Path::new("/tmp"), options)?;
        cluster.initialize(&cluster.directory.join("store").display().to_string())?;
        Ok(cluster)
    }

    /// Creates the cluster's directory in `parent`, and starts no daemon.
    ///
    /// Fails if the directory cannot be created, or if the watchdog process cannot be started.
    pub fn create(parent: &Path, hosts: Vec<HostOptions>) -> Result<Self> {
        let directory = tempfile::Builder::new().prefix("pollux-").tempdir_in(parent);
        let directory = directory.context("cannot create the cluster's directory")?;
        let mut watchdog = Command::new("sh");
        watchdog
            .args(["-c", WATCHDOG_SCRIPT, "pollux-watchdog", HOST_MARKER_ENV])
            .arg(directory.path())
            .process_group(0);
        watchdog.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        let watchdog = watchdog.spawn().context("cannot start the watchdog")?;
        Ok(Self { directory: directory.keep(), hosts, children: Mutex::default(), watchdog })
    }

    /// Makes the hosts join, and starts their daemons. `store` is the value of `cluster init --store`, or empty
    /// for the built-in store.
    ///
    /// Fails if `pollux cluster init` fails, or as [`Self::join`] and [`Self::restart_host`] do.
    pub fn initialize(&self, store: &str) -> Result<()> {
        for host in 0..self.hosts.len() {
            if host == 0 {
                let name = Self::host_name(0).0;
                let mut command = vec!["cluster", "init", "--name", &name];
                if !store.is_empty() {
                    command.extend(["--store", store]);
                }
                self.set_up_host(0, &command)?;
            } else {
                self.join(host, 0)?;
            }
            self.restart_host(host)?;
        }
        Ok(())
    }

    /// Makes `host` join with a token of `member`, and does not start its daemon. Fails if it is in a cluster.
    pub fn join(&self, host: usize, member: usize) -> Result<()> {
        let token = self.run(member, &["cluster", "token", &Self::host_name(host).0])?;
        self.set_up_host(host, &["cluster", "join", token.trim()])
    }

    fn set_up_host(&self, host: usize, command: &[&str]) -> Result<()> {
        let HostOptions { address, flags, .. } = &self.hosts[host];
        let mut args = command.to_vec();
        args.extend(["--no-start", "--address", address]);
        args.extend(flags.iter().map(String::as_str));
        self.run(host, &args)?;
        Ok(())
    }

    /// The name of a host in the cluster.
    #[must_use]
    pub fn host_name(host: usize) -> HostName {
        HostName(format!("host{}", host + 1))
    }

    /// Where a host of [`LocalCluster::start`] publishes ports: 127.0.0.1 for `host1`, and so on.
    #[must_use]
    pub fn publish_address(host: usize) -> Ipv4Addr {
        (Ipv4Addr::LOCALHOST.to_bits() + host as u32).into()
    }

    /// The index of the host `name`. Fails if it is `None` or not a member.
    pub fn host_index(&self, name: Option<&HostName>) -> Result<usize> {
        let found = (0..self.hosts.len()).find(|host| name == Some(&Self::host_name(*host)));
        found.with_context(|| format!("cannot find host {name:?}"))
    }

    /// The temporary directory that holds the hosts' directories, and `NAME.log` of each daemon.
    #[must_use]
    pub fn directory(&self) -> &Path {
        &self.directory
    }

    /// The value of `POLLUX_HOST_DIR` on a host.
    #[must_use]
    pub fn host_dir(&self, host: usize) -> PathBuf {
        self.directory.join(Self::host_name(host).0)
    }

    /// Leaves the directory in place when the cluster is dropped. A panic does so too.
    pub fn keep_directory(&self) {
        if let Some(mut pipe) = self.watchdog.stdin.as_ref() {
            let _ = pipe.write_all(b"keep");
        }
    }

    /// Returns a `pollux` command, without arguments, that runs as a process of `host`.
    #[must_use]
    pub fn command(&self, host: usize) -> Command {
        self.command_in(&self.host_dir(host), &self.hosts[host])
    }

    /// A command that executes its further arguments as a process of `host`.
    #[must_use]
    pub fn exec_prefix(&self, host: usize) -> Vec<String> {
        let marker = format!("{HOST_MARKER_ENV}={}", self.host_dir(host).display());
        [&["env".into(), marker], &self.hosts[host].prefix[..]].concat()
    }

    /// A command that executes its further arguments as a process of no host, which is killed with the cluster.
    #[must_use]
    pub fn helper_prefix(&self) -> Vec<String> {
        vec!["env".into(), format!("{HOST_MARKER_ENV}={}", self.directory.join("helper").display())]
    }

    fn command_in(&self, host_dir: &Path, host: &HostOptions) -> Command {
        let mut command = command_with_prefix(&host.prefix, &host.pollux);
        command.env(HOST_MARKER_ENV, host_dir).env("POLLUX_HOST_DIR", host_dir).env_remove(PARENT_PID_ENV);
        command.env_remove("POLLUX_HOST").env_remove("POLLUX_CONTEXT");
        command.env("XDG_STATE_HOME", host_dir.with_extension("state"));
        command.env("POLLUX_RUN_DIR", host_dir.with_extension("run")).stdin(Stdio::null());
        command
    }

    /// Runs `pollux ARGS` on a host and returns its standard output. The error includes its standard error.
    ///
    /// Fails if the command cannot be started, or does not exit with status 0.
    pub fn run(&self, host: usize, args: &[&str]) -> Result<String> {
        let output = self.command(host).args(args).output().context("cannot start pollux")?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "cannot run `pollux {}`: {}", args.join(" "), stderr.trim());
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// The client for a host's daemon.
    #[must_use]
    pub fn client(&self, host: usize) -> Client {
        Client { host_dir: self.host_dir(host), remote: None }
    }

    /// The replica of workload `name` on a host, reached without the daemon.
    #[must_use]
    pub fn replica(&self, host: usize, name: &str) -> WorkloadClient {
        WorkloadClient::for_socket(&paths::socket(&paths::host_run_dir(&self.host_dir(host)), name))
    }

    /// Starts the daemon of a host that is down, and waits until it responds, and up to 3 s for its store.
    ///
    /// Fails if the daemon cannot be started, exits, or does not respond within 30 s.
    pub fn restart_host(&self, host: usize) -> Result<()> {
        let mut command = self.command(host);
        command.args(["serve", "daemon"]);
        let started = Instant::now();
        self.spawn_until_ready(command, &self.host_dir(host), || match self.client(host).daemon().list() {
            Err(error) if error.code != ErrorCode::StoreUnavailable || started.elapsed() < STORE_TIMEOUT => None,
            _ => Some(()),
        })
    }

    fn spawn_until_ready<T>(&self, mut command: Command, directory: &Path, ready: impl Fn() -> Option<T>) -> Result<T> {
        let path = directory.with_extension("log");
        let log = File::options().create(true).append(true).open(&path)?;
        let mut child = command.stdout(log.try_clone()?).stderr(log).process_group(0).spawn()?;
        let result = wait_until(START_TIMEOUT, || match child.try_wait()? {
            Some(status) => bail!("{status}"),
            None => Ok(ready()),
        });
        let mut children = self.children.lock().unwrap_or_else(PoisonError::into_inner);
        children.retain_mut(|child| matches!(child.try_wait(), Ok(None)));
        children.push(child);
        let log = || fs::read_to_string(&path).unwrap_or_default();
        result.with_context(|| format!("cannot start {}: {}", directory.display(), log().trim()))
    }

    /// Sends `signal` to every process of a host: its daemon, its replicas and their children.
    ///
    /// Waits up to 90 s until they have exited, unless the signal is SIGSTOP or SIGCONT. Returns the time of the first
    /// signal in nanoseconds of the monotonic clock, which replica status reports also use.
    ///
    /// Fails if processes remain after the timeout.
    pub fn signal_host(&self, host: usize, signal: Signal) -> Result<u64> {
        self.signal_hosts(&[host], signal)
    }

    /// Like [`Self::signal_host`] for several hosts at once, so that none has time to notice the others.
    ///
    /// Fails if processes remain after the timeout.
    pub fn signal_hosts(&self, hosts: &[usize], signal: Signal) -> Result<u64> {
        let processes = || hosts.iter().flat_map(|host| self.processes(*host)).collect::<BTreeSet<_>>();
        let mut signalled = BTreeSet::new();
        let mut first_ns = None;
        let exited = wait_until(EXIT_TIMEOUT, || {
            // The daemon may start a replica between the scan and its signal.
            let unsignalled: Vec<_> = processes().difference(&signalled).copied().collect();
            let first_ns = *first_ns.get_or_insert(pollux_io::clock::now().0);
            for pid in unsignalled.iter().filter_map(|pid| Pid::from_raw(*pid)) {
                _ = kill_process(pid, signal);
            }
            signalled.extend(&unsignalled);
            let is_done = [Signal::STOP, Signal::CONT].contains(&signal)
                || signalled.iter().all(|pid| parent_if_alive(*pid).is_none());
            Ok((unsignalled.is_empty() && is_done).then_some(first_ns))
        });
        exited.with_context(|| format!("cannot stop the processes {:?}", processes()))
    }

    /// The ids of a host's live processes.
    #[must_use]
    pub fn processes(&self, host: usize) -> BTreeSet<i32> {
        let entry = format!("{HOST_MARKER_ENV}={}", self.host_dir(host).display());
        let is_marked = |pid: i32| {
            let environment = fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
            environment.split(|byte| *byte == 0).any(|found| found == entry.as_bytes())
        };
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        // Check the parent too, because the process that runs a native workload has an empty environment.
        pids.filter(|pid| parent_if_alive(*pid).is_some_and(|parent| is_marked(*pid) || is_marked(parent))).collect()
    }

    /// Waits up to 300 s until [`Self::check_protected`] succeeds.
    ///
    /// Fails after that time, with the cause of the last check's failure.
    pub fn wait_protected(&self, name: &str) -> Result<WorkloadInfo> {
        let mut cause = String::new();
        let check = || Ok(self.check_protected(name).map_err(|error| cause = error.to_string()).ok());
        let protected = wait_until(PROTECT_TIMEOUT, check);
        protected.with_context(|| format!("cannot wait for {name} to be protected ({cause})"))
    }

    /// Checks that a daemon reports `name` as protected, and that all replicas that it names confirm that.
    ///
    /// Fails if no daemon responds or the workload is unknown, and otherwise with the daemon's diagnosis.
    pub fn check_protected(&self, name: &str) -> Result<WorkloadInfo> {
        let list = (0..self.hosts.len()).find_map(|host| self.client(host).daemon().list().ok());
        let info = list.context("no daemon responds")?.into_iter().find(|info| info.name == name);
        let info = info.context("no such workload")?;
        // Ask the replicas too, because the store may not reflect a recent failure.
        let generation = |host: Option<&HostName>, role| {
            let status = self.replica(self.host_index(host).ok()?, name).status().ok()?;
            (status.role == role).then_some(status.generation)
        };
        let is_protected = info.diagnosis.state == State::Protected
            && info.has_requested_backups()
            && generation(info.primary.as_ref(), Role::Primary).is_some_and(|primary| {
                info.backups.iter().all(|backup| generation(Some(backup), Role::Backup) == Some(primary))
            });
        let hint = info.diagnosis.hint.as_ref().map_or_else(String::new, |hint| format!("; hint: {hint}"));
        ensure!(is_protected, "{name} is {}: {}{hint}", info.diagnosis.state, info.diagnosis.cause);
        Ok(info)
    }
}

/// Returns the parent's process ID, or `None` if all threads of the process have exited and so released its locks and
/// sockets.
fn parent_if_alive(pid: i32) -> Option<i32> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // proc_pid_stat(5), from field 3 on: state, ppid, and num_threads as field 20.
    let fields: Vec<_> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    let has_exited = matches!(*fields.first()?, "Z" | "X") && matches!(*fields.get(17)?, "0" | "1");
    if has_exited { None } else { fields.get(1)?.parse().ok() }
}

impl Drop for LocalCluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.keep_directory();
            eprintln!("the cluster's logs are in {}", self.directory.display());
        }
        // `wait` closes the pipe first, which triggers the watchdog.
        let _ = self.watchdog.wait();
        for child in self.children.get_mut().unwrap_or_else(PoisonError::into_inner) {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    /// Returns a cluster without daemons. Its fake `pollux` script leaves an orphan process, whose child has an empty
    /// environment.
    fn cluster_of_orphans(scripts: &Path) -> LocalCluster {
        let script = scripts.join("pollux");
        fs::write(&script, "#!/bin/sh\n(env -i sleep 20; :) >/dev/null 2>&1 &\n").unwrap();
        fs::set_permissions(&script, PermissionsExt::from_mode(0o755)).unwrap();
        let mut cluster = LocalCluster::create(Path::new("/tmp"), Vec::new()).unwrap();
        cluster.hosts = vec![HostOptions { pollux: script, prefix: vec!["sh".into()], ..HostOptions::default() }; 2];
        for host in 0..2 {
            cluster.run(host, &[]).unwrap();
            wait_until(START_TIMEOUT, || Ok((cluster.processes(host).len() == 2).then_some(()))).unwrap();
        }
        cluster
    }

    #[test]
    fn signal_reaches_orphans_and_watchdog_cleans_up() {
        let scripts = tempfile::tempdir().unwrap();
        let cluster = cluster_of_orphans(scripts.path());
        let first = cluster.processes(0);
        let second = cluster.processes(1);
        cluster.signal_host(0, Signal::TERM).unwrap();
        assert!(first.iter().all(|pid| parent_if_alive(*pid).is_none()));
        assert_eq!(cluster.processes(1), second);
        let orphan = second.iter().find_map(|pid| parent_if_alive(*pid).filter(|parent| second.contains(parent)));
        let directory = cluster.directory().to_owned();
        drop(cluster);
        wait_until(START_TIMEOUT, || Ok(parent_if_alive(orphan.unwrap()).is_none().then_some(()))).unwrap();
        assert!(!directory.exists());
    }
}
