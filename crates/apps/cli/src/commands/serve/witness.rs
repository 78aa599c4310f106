//! `pollux serve witness`: serves the cluster's store, and so decides primary elections, for hosts that share no
//! storage.

use super::daemon;
use crate::global::GlobalArgs;
use crate::tokens::{TokenArgs, TrustArgs};
use crate::wait::POLL_INTERVAL;
use anyhow::{Context, Result, ensure};
use clap::Args;
use pollux_api::{Error, ErrorCode, paths};
use pollux_arbiter::relocation::Movable;
use pollux_arbiter::{Arbiter, ArbiterId};
use pollux_daemon::HostDir;
use pollux_replica::error_line;
use pollux_store::DirectoryStore;
use pollux_store::witness::{Acceptor, ReadWrite, serve};
use pollux_trust::{Policy, Role};
use std::fs::File;
use std::io;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

const DEFAULT_ADDRESS: &str = "0.0.0.0:7879";
/// The unit that the package installs, and its directory.
const UNIT: &str = "pollux-witness.service";
const UNIT_DIR: &str = "/var/lib/pollux/witness";
/// How long a witness may take to listen.
const START_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Args, Debug)]
pub struct WitnessArgs {
    /// The address to listen on
    #[arg(long, value_name = "HOST:PORT", default_value = DEFAULT_ADDRESS)]
    pub listen: String,
    /// The store's directory, on a persistent disk [default: /var/lib/pollux/witness for root, else ~/.local/state/pollux/witness]
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Start it in the background; with the package and without --listen, --dir and --trust, also at every boot
    #[arg(short, long)]
    pub detach: bool,
    /// Leave the terminal's session; --detach passes this to the new process
    #[arg(long, hide = true)]
    pub new_session: bool,
    #[command(flatten)]
    pub trust: TrustArgs,
    #[command(flatten)]
    pub tokens: TokenArgs,
}

/// Accepts cluster members, and peers enrolled with a join token.
struct MemberAcceptor {
    policy: Policy,
    store: DirectoryStore,
}

impl Acceptor for MemberAcceptor {
    fn handshake(&self, stream: TcpStream) -> io::Result<Box<dyn ReadWrite>> {
        if !self.policy.is_plaintext(stream.peer_addr()?.ip())
            && let Err(error) = pollux_daemon::trust_members(self.policy.trust(), &mut self.store.clone())
            && pollux_trust::may_log_rejection()
        {
            tracing::warn!(error = %error_line(&error), "cannot read the cluster's members");
        }
        self.policy.handshake(stream)
    }

    fn known_peers(&self) -> Option<pollux_trust::Trust> {
        self.policy.known_peers()
    }
}

pub fn run(args: &WitnessArgs, global: &GlobalArgs) -> Result<()> {
    let dir = args.dir.clone().unwrap_or_else(|| paths::default_host_dir().with_file_name("witness"));
    if args.detach {
        let has_unit_settings =
            dir == Path::new(UNIT_DIR) && args.listen == DEFAULT_ADDRESS && args.trust.trust.is_none();
        if has_unit_settings && daemon::is_unit_installed(UNIT) {
            return start_unit(args, global);
        }
        return spawn(args, &dir, global);
    }
    if args.new_session {
        rustix::process::setsid()?;
    }
    let directory = open_or_create(&dir)?;
    let listener = TcpListener::bind(&args.listen).with_context(|| format!("cannot listen on {}", args.listen))?;
    pollux_trust::prepare_for_bursts(&listener).context("cannot raise the limits of the listener")?;
    let address = listener.local_addr()?;
    let policy = args.trust.policy();
    let store = format!("witness:{address}");
    let id = directory.id().to_string();
    global.print(&serde_json::json!({ "store": store, "arbiter": id }), format_args!("{store}: store ID {id}"))?;
    args.tokens.issue(&policy, Role::Witness, address, global)?;
    serve(|| listener.accept(), &directory, Arc::new(MemberAcceptor { policy, store: directory.clone() }))
        .context("cannot accept connections")?;
    Ok(())
}

/// A directory that has only lost its ID file must not become another store.
fn open_or_create(dir: &Path) -> Result<DirectoryStore> {
    let mut found = DirectoryStore::create(dir, ArbiterId::default())?;
    if found.marker()?.is_none() && found.export()?.is_empty() {
        DirectoryStore::init(dir)?;
    }
    Ok(DirectoryStore::open(dir)?)
}

fn start_unit(args: &WitnessArgs, global: &GlobalArgs) -> Result<()> {
    let address = DEFAULT_ADDRESS.parse()?;
    let activity = Command::new("systemctl").args(["is-active", "--quiet", UNIT]).status();
    if !activity.context("cannot run systemctl")?.success() {
        // Another program that listens there would be taken for the witness.
        TcpListener::bind(address).with_context(|| format!("cannot listen on {address}"))?;
    }
    let status = Command::new("systemctl").args(["enable", "--now", "--quiet", UNIT]).status();
    ensure!(
        status.context("cannot run systemctl")?.success(),
        "cannot start the witness: `systemctl enable` has failed"
    );
    wait_until_listening(address, &format!("`journalctl -u {UNIT}`"), || Ok(false))?;
    let policy = Policy::new(Some(Path::new(UNIT_DIR).join("trust")));
    let as_unit = global.with_host_dir(HostDir(UNIT_DIR.into()));
    daemon::as_owner(&as_unit, |global| args.tokens.issue(&policy, Role::Witness, address, global))
}

fn spawn(args: &WitnessArgs, dir: &Path, global: &GlobalArgs) -> Result<()> {
    open_or_create(dir)?;
    let address = TcpListener::bind(&args.listen).and_then(|listener| listener.local_addr());
    let address = address.with_context(|| format!("cannot listen on {}", args.listen))?;
    let log = dir.join("log");
    let file = File::options().create(true).append(true).mode(0o600).open(&log);
    let file = file.with_context(|| format!("cannot write {}", log.display()))?;
    let mut command = Command::new(std::env::current_exe().context("cannot find this executable")?);
    command.args(["serve", "witness", "--new-session", "--tokens", "0", "--listen", &address.to_string()]);
    command.arg("--dir").arg(std::path::absolute(dir)?).current_dir("/");
    if let Some(trust) = &args.trust.trust {
        command.arg("--trust").arg(std::path::absolute(trust)?);
    }
    let mut child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(file).spawn()?;
    wait_until_listening(address, &log.display().to_string(), || Ok(child.try_wait()?.is_some()))?;
    args.tokens.issue(&args.trust.policy(), Role::Witness, address, global)
}

fn wait_until_listening(address: SocketAddr, log: &str, mut has_exited: impl FnMut() -> Result<bool>) -> Result<()> {
    let started = Instant::now();
    // Linux connects to an unspecified address on the loopback interface.
    while TcpStream::connect(address).is_err() {
        if has_exited()? || started.elapsed() > START_TIMEOUT {
            let error = Error::new(ErrorCode::Failed, "cannot start the witness: it does not listen");
            return Err(error.hint(format!("see {log}")).into());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    tracing::info!("the witness listens at {address}; on a host, run `pollux cluster store move TOKEN`");
    Ok(())
}
