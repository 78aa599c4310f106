//! This host's membership in a cluster, and the start and stop of its daemon.

use crate::global::GlobalArgs;
use crate::tokens;
use crate::wait::POLL_INTERVAL;
use anyhow::{Context, Result, ensure};
use pollux_api::{HostName, Request};
use pollux_daemon::network::{Subnet, allocate_gateway};
use pollux_daemon::{Config, HostDir, check_host_name};
use pollux_store::{AnyStore, StoreUrl};
use std::fs::File;
use std::net::TcpListener;
use std::os::unix::fs::OpenOptionsExt;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

/// How long a daemon may take to start serving, and to exit.
const TIMEOUT: Duration = Duration::from_secs(20);
/// The address of the cluster that `pollux run -d` creates. No other host can reach it.
pub const PRIVATE_ADDRESS: &str = "127.0.0.1:0";

pub fn open_store(dir: &HostDir, config: &Config) -> Result<AnyStore> {
    Ok(config.store.parse::<StoreUrl>()?.open(&dir.auth_policy())?)
}

/// Creates a cluster with this host in it. `config.store` is the URL of the shared store, or the join token of a
/// witness (tie-breaker server). `config.name` may be empty.
pub fn create_cluster(dir: &HostDir, mut config: Config, subnet: Option<Subnet>) -> Result<Config> {
    dir.create().with_context(|| format!("cannot create {}", dir.path().display()))?;
    let (trust, policy) = (dir.trust(), dir.auth_policy());
    if config.name.0.is_empty() {
        config.name = HostName(trust.name());
    }
    check_host_name(&config.name.0)
        .context("cannot use this host's name\nhint: choose one with `pollux cluster init --name`")?;
    trust.set_name(&config.name.0)?;
    let store = tokens::resolve_store(&config.store, &policy)?;
    trust.set_cluster(Some(&store.init(&policy)?.to_string()))?;
    pollux_daemon::create_record_key(dir, &config.name, store.open(&policy)?)?;
    config.store = store.absolute().to_string();
    register(dir, &mut config, subnet).map(|()| config)
}

/// Records the membership in the store, and then on this host.
pub fn register(dir: &HostDir, config: &mut Config, subnet: Option<Subnet>) -> Result<()> {
    let mut store = open_store(dir, config)?;
    config.network.gateway = Some(allocate_gateway(&mut store, &config.name, subnet)?);
    pollux_daemon::register_host(config, &dir.trust().key()?.to_string(), store)?;
    Ok(dir.set_config(Some(config))?)
}

/// Starts the daemon if it is not running. A host that is in no cluster becomes a cluster of one.
pub fn ensure_running(global: &GlobalArgs) -> Result<()> {
    if global.find_config()?.is_none() {
        let dir = global.host_state_dir();
        let store = dir.path().join("store").to_str().context("the state directory's path is not UTF-8")?.into();
        let name = HostName("local".into());
        create_cluster(
            &dir,
            Config {
                name,
                address: PRIVATE_ADDRESS.into(),
                store,
                rack: None,
                memory_bytes: None,
                network: Default::default(),
            },
            None,
        )?;
        tracing::info!("created a cluster of one host in {}", dir.path().display());
    }
    start(global)
}

/// Starts the daemon in a new session (`setsid`), unless it is already running, and waits until it responds.
pub fn start(global: &GlobalArgs) -> Result<()> {
    let (dir, daemon) = (global.host_state_dir(), global.client().daemon());
    global.require_config()?;
    if daemon.is_listening() {
        return Ok(());
    }
    let log = dir.path().join("log");
    let file = File::options().create(true).append(true).mode(0o600).open(&log);
    let file = file.with_context(|| format!("cannot write {}", log.display()))?;
    let mut command = Command::new(std::env::current_exe().context("cannot find this executable")?);
    command.args(["serve", "daemon", "--new-session", "--host-dir"]).arg(dir.path()).current_dir("/");
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(file).spawn()?;
    let started = Instant::now();
    while daemon.call(&Request::Hosts).is_err() {
        // Another command may have started a daemon at the same time.
        let has_failed = child.try_wait()?.is_some() && !daemon.is_listening();
        ensure!(
            !has_failed && started.elapsed() < TIMEOUT,
            "cannot start the daemon: it does not respond\nhint: see {}",
            log.display()
        );
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Makes the daemon exit, and waits for that. Its replicas keep running, unless `stop_replicas` is true.
pub fn stop(stop_replicas: bool, global: &GlobalArgs) -> Result<()> {
    let daemon = global.client().daemon().with_timeout((!stop_replicas).then_some(TIMEOUT));
    daemon.call(&Request::Shutdown { stop_replicas })?;
    let started = Instant::now();
    while daemon.is_listening() {
        ensure!(started.elapsed() < TIMEOUT, "cannot stop the daemon: it has not exited within {TIMEOUT:?}");
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Runs the daemon in this process.
pub fn serve(global: &GlobalArgs) -> Result<()> {
    let (dir, config) = (global.host_state_dir(), global.require_config()?);
    let store = open_store(&dir, &config)?;
    let listener = TcpListener::bind(&config.address).with_context(|| {
        format!("cannot listen on {}\nhint: check whether this host's daemon is already running", config.address)
    })?;
    pollux_daemon::run(config, dir, store, listener).context("cannot start the daemon")
}
