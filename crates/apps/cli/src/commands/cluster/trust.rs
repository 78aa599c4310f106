//! `pollux cluster trust`: manages this host's key, known peers and join tokens.

use crate::global::GlobalArgs;
use anyhow::{Result, ensure};
use clap::{Args, Subcommand, ValueEnum};
use pollux_api::{Error, ErrorCode};
use pollux_trust::{Invitation, Role, Trust};
use serde_json::json;
use std::path::PathBuf;

#[derive(Args, Debug)]
pub struct TrustCommand {
    /// The trust directory [default: that of the daemon in a cluster; /var/lib/pollux/trust for root, else ~/.local/state/pollux/trust]
    #[arg(long, value_name = "DIR", env = "POLLUX_TRUST", hide_env_values = true, global = true)]
    trust: Option<PathBuf>,
    #[command(subcommand)]
    action: Action,
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum RoleArg {
    Host,
    Operator,
}

impl From<RoleArg> for Role {
    fn from(role: RoleArg) -> Self {
        match role {
            RoleArg::Host => Self::Host,
            RoleArg::Operator => Self::Operator,
        }
    }
}

#[derive(Subcommand, Debug)]
enum Action {
    /// Show this host's key, its known peers and its unused tokens
    Show,
    /// Print a token that admits one peer to the witness on this host; the peer uses it as its --store
    Token {
        /// The witness's address, as the peer reaches it; may be repeated
        #[arg(value_name = "HOST:PORT", required = true)]
        address: Vec<String>,
        /// The peer's role
        #[arg(long, value_enum, default_value = "host")]
        role: RoleArg,
        /// The name under which the peer is listed [default: its host name]
        #[arg(long)]
        name: Option<String>,
        /// How long the token is valid
        #[arg(long, value_name = "DURATION", default_value = "1h")]
        valid: pollux_api::Interval,
    },
    /// Revoke a peer's key; existing connections stay open
    Forget {
        /// The peer's name in `pollux cluster trust show`
        name: String,
    },
    /// Show or set this host's name
    Name {
        /// The new name
        name: Option<String>,
    },
    /// Replace this host's key; peers accept the new key at the next connection
    Rotate,
}

impl TrustCommand {
    /// Whether the command works on the keys of this host's daemon.
    pub fn uses_host_dir(&self, global: &GlobalArgs) -> bool {
        self.trust.is_none() && global.client().is_in_cluster()
    }
}

pub fn run(args: &TrustCommand, global: &GlobalArgs) -> Result<()> {
    let trust = match &args.trust {
        Some(directory) => Trust::at(directory.clone()),
        None if args.uses_host_dir(global) => global.host_state_dir().trust(),
        None => Trust::at(Trust::default_directory()),
    };
    match &args.action {
        Action::Show => show(&trust, global.json),
        Action::Token { address, role, name, valid } => {
            let joiner = (*role).into();
            let name = name.clone();
            let addresses = address.clone();
            let token = trust.invite(&Invitation {
                name,
                joiner_role: joiner,
                issuer_role: Role::Witness,
                addresses,
                validity: valid.0,
            })?;
            global.print(&json!({ "token": token.to_string() }), token)
        }
        Action::Forget { name } => {
            let peer = trust.forget(name)?;
            let peer = peer.ok_or_else(|| {
                Error::new(ErrorCode::NotFound, format!("{name} is not a known peer"))
                    .hint("`pollux cluster trust show` lists the peers")
            })?;
            global.print_message(format_args!("removed {name} with key {}", peer.key))
        }
        Action::Name { name } => {
            name.iter().try_for_each(|name| trust.set_name(name))?;
            global.print(&json!({ "name": trust.name() }), trust.name())
        }
        Action::Rotate => {
            let [old, new] = trust.rotate()?.map(|key| key.to_string());
            ensure!(old != new, "the key has not changed");
            global.print(&json!({ "old": old, "new": new }), format_args!("old: {old}\nnew: {new}"))
        }
    }
}

fn show(trust: &Trust, json: bool) -> Result<()> {
    let name = trust.name();
    let key = trust.key()?;
    let known = trust.known_peers()?;
    let unused_tokens = trust.issued_tokens()?.into_iter().filter(pollux_trust::IssuedToken::is_redeemable).count();
    if json {
        let peers: Vec<_> = known
            .peers()
            .iter()
            .map(|peer| {
                let roles: Vec<_> = peer.roles.iter().map(Role::to_string).collect();
                let key = peer.key.to_string();
                serde_json::json!({ "name": peer.name, "roles": roles, "key": key, "addresses": peer.addresses })
            })
            .collect();
        let cluster = trust.cluster()?;
        let output = serde_json::json!({
            "directory": trust.directory(), "name": name, "key": key.to_string(), "cluster": cluster,
            "open_tokens": unused_tokens, "peers": peers,
        });
        println!("{output}");
        return Ok(());
    }
    println!("{name} {key} ({})", trust.directory().display());
    if let Some(cluster) = trust.cluster()? {
        println!("cluster: {cluster}");
    }
    for peer in known.peers() {
        println!("peer: {peer}");
    }
    if unused_tokens > 0 {
        println!("unused tokens: {unused_tokens}");
    }
    Ok(())
}
