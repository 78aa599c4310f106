//! `pollux cluster trust`: this host's key, known peers and tokens.

use crate::global::Global;
use crate::trusted;
use anyhow::{Context, Result, ensure};
use clap::{Args, Subcommand, ValueEnum};
use pollux_trust::{Invitation, Role, Token, Trust};
use serde_json::json;
use std::path::PathBuf;

#[derive(Args, Debug)]
pub struct TrustCommand {
    /// The trust directory [default: that of the daemon in a cluster; /var/lib/pollux/trust for root, else ~/.local/state/pollux/trust]
    #[arg(long, value_name = "DIR", env = "POLLUX_TRUST", global = true)]
    trust: Option<PathBuf>,
    #[command(subcommand)]
    action: Action,
}

/// What a peer is, on the command line.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum RoleArg {
    Host,
    Switch,
    Operator,
    Witness,
}

impl From<RoleArg> for Role {
    fn from(role: RoleArg) -> Self {
        match role {
            RoleArg::Host => Self::Host,
            RoleArg::Switch => Self::Switch,
            RoleArg::Operator => Self::Operator,
            RoleArg::Witness => Self::Witness,
        }
    }
}

#[derive(Subcommand, Debug)]
enum Action {
    /// Show this host's key, the peers that it knows, and its open tokens
    Show,
    /// Print a token that lets one more peer call what listens on this host
    Token {
        /// Where that listens, as others reach it; may be repeated
        #[arg(value_name = "HOST:PORT", required = true)]
        address: Vec<String>,
        /// What listens there
        #[arg(long, value_enum, default_value = "host")]
        of: RoleArg,
        /// What the peer will be
        #[arg(long, value_enum, default_value = "host")]
        role: RoleArg,
        /// The peer's name here [default: what it calls itself]
        #[arg(long)]
        name: Option<String>,
        /// How long the token is valid
        #[arg(long, value_name = "DURATION", default_value = "1h")]
        valid: pollux_api::Interval,
    },
    /// Use a token, so that both sides know each other
    Join {
        /// The line that the other side has printed
        token: String,
    },
    /// Forget a peer: its key opens nothing here from now on. What it is connected to is not cut
    Forget {
        /// Its name, as `pollux cluster trust show` has it
        name: String,
    },
    /// Show or set what this host calls itself
    Name {
        /// The new name
        name: Option<String>,
    },
    /// Give this host a new key. Peers take it over when this host next speaks to them; nothing has to stop
    Rotate,
}

pub fn run(args: &TrustCommand, global: &Global) -> Result<()> {
    let trust = match &args.trust {
        Some(directory) => Trust::at(directory.clone()),
        None if global.client().is_in_cluster() => global.dir().trust(),
        None => Trust::at(Trust::default_folder()),
    };
    match &args.action {
        Action::Show => show(&trust, global.json),
        Action::Token { address, of, role, name, valid } => {
            let (own, joiner, name, addresses) =
                ((*of).into(), (*role).into(), name.clone(), address.clone());
            let token = trust.invite(&Invitation { name, joiner, own, addresses, valid: valid.0 })?;
            global.print(&json!({ "token": token.to_string() }), token)
        }
        Action::Join { token } => {
            let token: Token = token.parse()?;
            let address = trusted::join(&trust, &token)?;
            global.print(
                &json!({ "name": token.name, "address": address }),
                format_args!("{} at {address} is known", token.name),
            )
        }
        Action::Forget { name } => {
            let peer = trust.forget(name)?;
            let peer = peer.with_context(|| {
                format!("{name} is not known here; `pollux cluster trust show` lists the peers")
            })?;
            global.done(format_args!("{name} is forgotten (its key was {})", peer.key))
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
    let (name, key, known) = (trust.name(), trust.key()?, trust.known()?);
    let open = trust.issued()?.into_iter().filter(pollux_trust::Issued::is_open).count();
    if json {
        let peers: Vec<_> = known.peers().iter().map(|peer| {
            let roles: Vec<_> = peer.roles.iter().map(Role::to_string).collect();
            let key = peer.key.to_string();
            serde_json::json!({ "name": peer.name, "roles": roles, "key": key, "addresses": peer.addresses })
        }).collect();
        let cluster = trust.cluster()?;
        let shown = serde_json::json!({
            "directory": trust.folder(), "name": name, "key": key.to_string(), "cluster": cluster,
            "open_tokens": open, "peers": peers,
        });
        println!("{shown}");
        return Ok(());
    }
    println!("{name} {key} ({})", trust.folder().display());
    if let Some(cluster) = trust.cluster()? {
        println!("of the cluster {cluster}");
    }
    for peer in known.peers() {
        println!("knows {peer}");
    }
    if open > 0 {
        println!("{open} open tokens");
    }
    Ok(())
}
