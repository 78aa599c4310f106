//! `pollux serve witness`: serves the cluster's store, and so decides primary elections, for hosts that share no
//! storage.

use crate::global::GlobalArgs;
use crate::tokens::{TokenArgs, TrustArgs};
use anyhow::{Context, Result};
use clap::Args;
use pollux_arbiter::Arbiter;
use pollux_store::DirectoryStore;
use pollux_store::witness::{Acceptor, ReadWrite, serve};
use pollux_trust::{Policy, Role};
use pollux_vmm::error_line;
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

/// Accepts cluster members, and peers enrolled with a join token.
struct MemberAcceptor {
    policy: Policy,
    store: DirectoryStore,
}

impl Acceptor for MemberAcceptor {
    fn handshake(&self, stream: TcpStream) -> io::Result<Box<dyn ReadWrite>> {
        if !self.policy.is_plaintext(stream.peer_addr()?.ip())
            && let Err(error) = pollux_daemon::trust_members(self.policy.trust(), &mut self.store.clone())
        {
            tracing::warn!(error = %error_line(&error), "cannot read the cluster's members");
        }
        self.policy.handshake(stream)
    }
}

pub fn run(args: &WitnessArgs, global: &GlobalArgs) -> Result<()> {
    let directory = DirectoryStore::open(&args.dir)?;
    let listener = TcpListener::bind(&args.listen).with_context(|| format!("cannot listen on {}", args.listen))?;
    let address = listener.local_addr()?;
    let policy = args.trust.policy();
    let store = format!("witness:{address}");
    let id = directory.id().to_string();
    global.print(&serde_json::json!({ "store": store, "arbiter": id }), format_args!("{store}: store ID {id}"))?;
    args.tokens.issue(&policy, Role::Witness, address, global)?;
    serve(&listener, &directory, Arc::new(MemberAcceptor { policy, store: directory.clone() }))
        .context("cannot accept connections")?;
    Ok(())
}
