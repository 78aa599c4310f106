//! This host's membership in a cluster, and the start and stop of its daemon.

use crate::errors::invalid_argument;
use crate::global::GlobalArgs;
use crate::tokens;
use crate::wait::POLL_INTERVAL;
use anyhow::{Context, Result, ensure};
use pollux_api::{DaemonClient, Error, ErrorCode, HostName, paths};
use pollux_daemon::network::{Subnet, allocate_gateway, kill_gateway, stop_gateway};
use pollux_daemon::{Authenticated, Config, HostDir, check_host_name};
use pollux_replica::ErrorExt;
use pollux_store::{BUILT_IN_NAME, DirectoryStore, StoreUrl};
use rustix::process::{Gid, Uid};
use std::fs::File;
use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::RecvTimeoutError;
use std::time::{Duration, Instant};

/// How long a daemon may take to start serving, and to exit.
const TIMEOUT: Duration = Duration::from_secs(20);
/// How often a shutdown asks the daemon for its progress.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);
/// The address of the cluster that `pollux run -d` creates, until it gets a token for another host.
pub const PRIVATE_ADDRESS: &str = "127.0.0.1:0";

/// The unit that the package installs.
const UNIT: &str = "pollux.service";

/// Returns the owner of the state directory, if this process is root and the daemon has a user of its own.
fn service_user(dir: &HostDir) -> Option<(Uid, Gid)> {
    let found = dir.path().metadata().ok().filter(|found| found.uid() != 0 && rustix::process::geteuid().is_root())?;
    Some((Uid::from_raw(found.uid()), Gid::from_raw(found.gid())))
}

/// Runs `work` as the owner of the state directory. Files that root created there would be unreadable for the daemon, and
/// root must not follow links that the daemon's user could have made.
pub fn as_owner<T: Send>(global: &GlobalArgs, work: impl FnOnce(&GlobalArgs) -> Result<T> + Send) -> Result<T> {
    let dir = global.host_state_dir();
    let Some((uid, gid)) = service_user(&dir) else { return work(global) };
    // The other user has another default.
    let global = &global.with_host_dir(dir);
    // On Linux, each thread has its own credentials (credentials(7)).
    let run = || {
        rustix::thread::set_thread_groups(&[gid])?;
        rustix::thread::set_thread_res_gid(gid, gid, gid)?;
        rustix::thread::set_thread_res_uid(uid, uid, uid)?;
        work(global).map_err(|error| match Error::from_chain(error.as_ref()) {
            found if found.code == ErrorCode::PermissionDenied => {
                found.hint(format!("the daemon runs as user {}, which needs access to this path", uid.as_raw())).into()
            }
            _ => error,
        })
    };
    std::thread::scope(|scope| scope.spawn(run).join()).unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Whether systemd runs, and the package has installed `unit`.
pub fn is_unit_installed(unit: &str) -> bool {
    let is_installed =
        || Command::new("systemctl").args(["cat", unit]).output().is_ok_and(|output| output.status.success());
    Path::new("/run/systemd/system").exists() && is_installed()
}

/// Whether systemd runs the daemon of `dir`.
fn has_unit(dir: &HostDir) -> bool {
    dir.path() == Path::new(paths::SYSTEM_HOST_DIR) && is_unit_installed(UNIT)
}

/// Creates a cluster with this host in it. `config.store` is the URL of the shared store, the join token of a witness
/// (tie-breaker server), or empty for the built-in store. `config.name` may be empty.
pub fn create_cluster(dir: &HostDir, mut config: Config, subnet: Option<Subnet>) -> Result<Config> {
    dir.create().with_context(|| format!("cannot create {}", dir.path().display()))?;
    let trust = dir.trust();
    let policy = dir.auth_policy();
    if config.name.0.is_empty() {
        config.name = HostName(trust.name());
    }
    let hint = "choose one with `pollux cluster init --name`";
    check_host_name(&config.name.0)
        .map_err(|error| Error::from_chain(&error).context("cannot use this host's name").hint(hint))?;
    trust.set_name(&config.name.0)?;
    let (store, id) = if config.store.is_empty() {
        let store = StoreUrl::Host { name: config.name.0.clone(), address: config.address.parse()? };
        (store, DirectoryStore::init(&dir.path().join(BUILT_IN_NAME))?)
    } else {
        let store = tokens::resolve_store(&config.store, &policy)?;
        let id = store.init(&policy)?;
        (store, id)
    };
    trust.set_cluster(Some(&id.to_string()))?;
    config.store = store.absolute().to_string();
    pollux_daemon::create_record_key(dir, &config.name, dir.store(&config)?)?;
    register(dir, &mut config, subnet).map(|()| config)
}

/// Records the membership in the store, and then on this host.
pub fn register(dir: &HostDir, config: &mut Config, subnet: Option<Subnet>) -> Result<()> {
    let mut store = Authenticated::new(dir.store(config)?, dir.record_key()?);
    config.network.gateway = Some(allocate_gateway(&mut store, &config.name, subnet)?);
    pollux_daemon::register_host(config, &dir.trust().key()?.to_string(), store)?;
    Ok(dir.set_config(Some(config))?)
}

/// Starts the daemon if it is not running. A host that is in no cluster becomes a cluster of one.
pub fn ensure_running(global: &GlobalArgs) -> Result<()> {
    if global.remote.is_some() {
        return Ok(());
    }
    if global.find_config()?.is_none() {
        let dir = global.host_state_dir();
        let host_name = dir.trust().name();
        let name = HostName(if check_host_name(&host_name).is_ok() { host_name } else { "local".into() });
        let config = Config {
            name,
            address: PRIVATE_ADDRESS.into(),
            store: String::new(),
            rack: None,
            memory_bytes: None,
            disk_probe_interval_ms: None,
            network: Default::default(),
            mounts: Vec::new(),
        };
        as_owner(global, |_| create_cluster(&dir, config, None))?;
        tracing::info!("created a cluster of one host in {}", dir.path().display());
    }
    start(global)
}

/// Starts the daemon through systemd or in a new session (`setsid`), unless it is already running,
/// and waits until it responds.
pub fn start(global: &GlobalArgs) -> Result<()> {
    let dir = global.host_state_dir();
    let daemon = global.client().daemon();
    global.require_config()?;
    if wait_for_response_or_exit(&daemon)? == Presence::Responds {
        return Ok(());
    }
    let (mut child, log) = if has_unit(&dir) {
        let status = Command::new("systemctl").args(["start", UNIT]).status().context("cannot run systemctl")?;
        ensure!(status.success(), "cannot start the daemon: `systemctl start {UNIT}` has failed");
        (None, format!("`journalctl -u {UNIT}`"))
    } else {
        (Some(as_owner(global, |_| spawn(&dir))?), dir.path().join("log").display().to_string())
    };
    let started = Instant::now();
    while daemon.hosts().is_err() {
        // Another command may have started a daemon at the same time.
        let has_failed = child.as_mut().map(Child::try_wait).transpose()?.flatten().is_some() && !daemon.is_listening();
        if has_failed || started.elapsed() >= TIMEOUT {
            let error = Error::new(ErrorCode::Failed, "cannot start the daemon: it does not respond");
            return Err(error.hint(format!("see {log}")).into());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

#[derive(PartialEq, Eq)]
enum Presence {
    Responds,
    Absent,
}

/// A killed daemon listens until its last thread has exited, which may take as long as a write to a slow disk.
fn wait_for_response_or_exit(daemon: &DaemonClient) -> Result<Presence> {
    let daemon = daemon.clone().with_timeout(Some(TIMEOUT));
    let started = Instant::now();
    while daemon.is_listening() {
        if daemon.role().is_ok() {
            return Ok(Presence::Responds);
        }
        if started.elapsed() >= TIMEOUT {
            let message = "cannot start the daemon: another one listens on its socket, and does not respond";
            let hint = "kill that process; if it does not exit, check the disk of the state directory";
            return Err(Error::new(ErrorCode::Unreachable, message).hint(hint).into());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(Presence::Absent)
}

fn spawn(dir: &HostDir) -> Result<Child> {
    let log = dir.path().join("log");
    let file = File::options().create(true).append(true).mode(0o600).open(&log);
    let file = file.with_context(|| format!("cannot write {}", log.display()))?;
    let mut command = Command::new(std::env::current_exe().context("cannot find this executable")?);
    command.args(["serve", "daemon", "--new-session", "--host-dir"]).arg(dir.path()).current_dir("/");
    Ok(command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(file).spawn()?)
}

/// Makes the daemon exit, and waits for that. Its replicas and its gateway keep running.
pub fn stop(global: &GlobalArgs) -> Result<()> {
    global.client().daemon().with_timeout(Some(TIMEOUT)).exit()?;
    wait_for_exit(global)
}

/// Ends all processes of this host, after its replicas have had `drain_timeout` to move.
pub fn shut_down(drain_timeout: Duration, global: &GlobalArgs) -> Result<()> {
    let daemon = global.client().daemon();
    let (sender, outcome) = std::sync::mpsc::channel();
    let waiting = daemon.clone().with_timeout(None);
    std::thread::spawn(move || sender.send(waiting.shut_down(drain_timeout)));
    let mut printed = 0;
    let mut print_new = |lines: Vec<String>| {
        for line in lines.iter().skip(printed) {
            eprintln!("{line}");
        }
        printed = printed.max(lines.len());
    };
    loop {
        match outcome.recv_timeout(PROGRESS_INTERVAL) {
            // The daemon may be exiting. The outcome has all lines.
            Err(RecvTimeoutError::Timeout) => print_new(daemon.shutdown_progress().unwrap_or_default()),
            result => break print_new(result??),
        }
    }
    wait_for_exit(global)?;
    // Later the network is down, and the other ends of its connections would not learn of their end.
    as_owner(global, |global| Ok(stop_gateway(&global.host_state_dir())?))
}

fn wait_for_exit(global: &GlobalArgs) -> Result<()> {
    let daemon = global.client().daemon();
    let started = Instant::now();
    while daemon.is_listening() {
        ensure!(started.elapsed() < TIMEOUT, "cannot stop the daemon: it has not exited within {TIMEOUT:?}");
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Saves a new address for this host, whose daemon must not run. The daemon tells the other hosts when it starts.
pub fn change_address(address: SocketAddr, global: &GlobalArgs) -> Result<()> {
    let dir = global.host_state_dir();
    let mut config = global.require_config()?;
    if config.address == address.to_string() {
        return Ok(());
    }
    let refusal =
        |cause: &str, hint| invalid_argument(format!("cannot change the address to {address}: {cause}"), hint);
    if global.client().daemon().is_listening() {
        return Err(refusal("the daemon is running", "stop it first, with `pollux serve daemon --stop`").into());
    }
    let hint = "choose an address of this host, and a free port";
    if address.ip().is_unspecified() || address.port() == 0 {
        return Err(refusal("other hosts cannot connect to it", hint).into());
    }
    TcpListener::bind(address).map_err(|error| refusal(&error.to_string(), hint))?;
    let is_same_ip = config.address.parse::<SocketAddr>().is_ok_and(|old| old.ip() == address.ip());
    let has_links = config.address != PRIVATE_ADDRESS;
    config.address = address.to_string();
    dir.set_config(Some(&config))?;
    if has_links && !is_same_ip {
        // Its links have the old address. The daemon starts a new one.
        kill_gateway(&dir);
    }
    Ok(())
}

/// Replaces a running daemon with one that reads the configuration again. Its replicas and its gateway keep running.
pub fn restart_if_running(global: &GlobalArgs) -> Result<()> {
    if !global.client().daemon().is_listening() {
        return Ok(());
    }
    stop(global)?;
    if has_unit(&global.host_state_dir()) {
        // Until systemd has noticed the exit, it would ignore a start.
        let status = Command::new("systemctl").args(["stop", UNIT]).status().context("cannot run systemctl")?;
        ensure!(status.success(), "cannot restart the daemon: `systemctl stop {UNIT}` has failed");
    }
    start(global)
}

/// Runs the daemon in this process.
pub fn serve(global: &GlobalArgs) -> Result<()> {
    let dir = global.host_state_dir();
    let config = global.require_config()?;
    let error = invalid_argument(
        "cannot start the daemon as root: its state directory belongs to another user",
        "add --detach, or use `systemctl start pollux`",
    );
    ensure!(service_user(&dir).is_none(), error);
    // Without its key, the host would count as up, and no other could connect to it.
    dir.trust().key().context("cannot start the daemon")?;
    let store = dir.store(&config)?;
    let listener = TcpListener::bind(&config.address).map_err(|error| {
        let error = Error::from_chain(&error).context(format!("cannot listen on {}", config.address));
        error.hint("check whether this host's daemon is already running")
    })?;
    pollux_daemon::run(config, dir, store, listener).context("cannot start the daemon")
}
