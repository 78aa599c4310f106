//! `pollux serve witness`: a store and tie-breaker for hosts that share no storage.

use crate::global::Global;
use crate::tokens::{TokenArgs, TrustArgs};
use anyhow::{Context, Result};
use clap::Args;
use pollux_arbiter::Arbiter;
use pollux_store::DirectoryStore;
use pollux_store::witness::{Acceptor, Duplex, serve};
use pollux_trust::{Policy, Role};
use std::io;
use std::net::{TcpListener, TcpStream};
use std::path::PathBuf;
use std::sync::Arc;

#[derive(Args, Debug)]
pub struct WitnessArgs {
    /// The address to listen on
    #[arg(long, value_name = "HOST:PORT")]
    pub listen: String,
    /// The store's directory, on a persistent disk; create it with `pollux cluster store init`
    #[arg(long, value_name = "DIR")]
    pub dir: PathBuf,
    #[command(flatten)]
    pub trust: TrustArgs,
    #[command(flatten)]
    pub tokens: TokenArgs,
}

/// Admits peers that have used a token, and the members of the cluster whose records this witness stores.
struct Members {
    policy: Policy,
    directory: DirectoryStore,
}

impl Acceptor for Members {
    fn handshake(&self, stream: TcpStream) -> io::Result<Box<dyn Duplex>> {
        if !self.policy.is_plaintext(stream.peer_addr()?.ip())
            && let Err(error) = pollux_daemon::trust_members(self.policy.trust(), &mut self.directory.clone())
        {
            tracing::warn!(%error, "cannot read the cluster's members");
        }
        self.policy.handshake(stream)
    }
}

pub fn run(args: &WitnessArgs, global: &Global) -> Result<()> {
    let directory = DirectoryStore::open(&args.dir)?;
    let listener = TcpListener::bind(&args.listen).with_context(|| format!("cannot listen on {}", args.listen))?;
    let (address, policy) = (listener.local_addr()?, args.trust.policy());
    let (store, id) = (format!("witness:{address}"), directory.id().to_string());
    global.print(&serde_json::json!({ "store": store, "arbiter": id }), format_args!("{store}: arbiter {id}"))?;
    args.tokens.issue(&policy, Role::Witness, address, global)?;
    serve(&listener, &directory, Arc::new(Members { policy, directory: directory.clone() }))
        .context("cannot accept connections")?;
    Ok(())
}
