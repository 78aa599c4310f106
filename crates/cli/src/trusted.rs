//! Trust on the command line: who listens gives tokens out, who calls may use one in place of an address, once.
//!
//! Invariant: one pattern for all that speaks over TCP: switches, witnesses and their clients.
//!
//! Not here: when a connection is plain (`pollux_trust::Policy`), and what is said over it.

use crate::global::Global;
use anyhow::{Context, Result, ensure};
use clap::Args;
use pollux_api::spec::Net;
use pollux_store::ArbiterPlace;
use pollux_trust::{Invitation, JoinError, Policy, Role, STRANGER_PATIENCE, Token, Trust};
use std::io::Write;
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// How long a peer whose token was given is waited for, and how often it is looked for.
const JOIN_PATIENCE: Duration = Duration::from_secs(30);
const JOIN_AGAIN: Duration = Duration::from_millis(200);
/// The most tokens that are given out at a start.
const TOKENS_MAX: u32 = 64;

#[derive(Args, Clone, Debug, Default)]
pub struct TrustArgs {
    /// The directory with this host's key and known peers; if set, TCP is authenticated on loopback too
    /// [default: /var/lib/pollux/trust for root, else ~/.local/state/pollux/trust]
    #[arg(long, value_name = "DIR", env = "POLLUX_TRUST")]
    pub trust: Option<PathBuf>,
    /// Use TCP without authentication or encryption, also between hosts
    #[arg(long)]
    pub insecure: bool,
}

impl TrustArgs {
    /// How this process speaks over TCP.
    pub fn policy(&self) -> Policy {
        Policy::new(self.trust.clone(), self.insecure)
    }
}

#[derive(Args, Clone, Debug, Default)]
pub struct TokenArgs {
    /// Print so many tokens: each lets one more host call here, within an hour [default: as many as a pair needs, while no
    /// host is known here]
    #[arg(long, value_name = "N")]
    pub tokens: Option<u32>,
    /// Write the tokens to this file, for this user alone, instead of printing them
    #[arg(long, value_name = "FILE")]
    pub token_file: Option<PathBuf>,
}

impl TokenArgs {
    /// Gives tokens out for what listens at `bound` and is `own`, if some are asked for, or nobody could call without one.
    pub fn give_out(&self, policy: &Policy, own: Role, bound: SocketAddr, global: &Global) -> Result<()> {
        if policy.is_plain(bound.ip()) {
            let is_asked = self.tokens.is_some() || self.token_file.is_some();
            ensure!(
                !is_asked,
                "who calls {bound} needs no token: it is plain text there (--trust DIR changes that)"
            );
            return Ok(());
        }
        let trust = policy.trust();
        let knows_nobody = !trust.known()?.peers().iter().any(|peer| peer.is_any_of(&[Role::Host]));
        // One for each host of a pair.
        let needed = 2;
        let is_asked = knows_nobody || self.token_file.is_some();
        let count = self.tokens.unwrap_or(if is_asked { needed } else { 0 });
        ensure!(count <= TOKENS_MAX, "--tokens: at most {TOKENS_MAX}");
        if count == 0 {
            return Ok(());
        }
        let addresses = Policy::reachable(bound).context("cannot find out where this host is reached")?;
        let (joiner, valid) = (Role::Host, Invitation::VALID);
        let invitation = Invitation { name: None, joiner, own, addresses, valid };
        let tokens: Result<Vec<_>, _> = (0..count).map(|_| trust.invite(&invitation)).collect();
        let text: String = tokens?.iter().map(|token| format!("{token}\n")).collect();
        match &self.token_file {
            Some(path) => {
                let _ = std::fs::remove_file(path);
                let file = std::fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
                let written = file.and_then(|mut file| file.write_all(text.as_bytes()));
                written.with_context(|| format!("cannot write {}", path.display()))?;
            }
            None => {
                tracing::info!(
                    "for each host that is to call here, a token to use in place of the address, once, within an hour:"
                );
                text.lines()
                    .try_for_each(|token| global.print(&serde_json::json!({ "token": token }), token))?;
            }
        }
        Ok(())
    }
}

/// Uses a token, and says where its giver has answered.
pub fn join(trust: &Trust, token: &Token) -> Result<String, JoinError> {
    let peer = trust.join(token, &[], STRANGER_PATIENCE)?;
    tracing::info!(peer = peer.name, key = %peer.key, "known from now on: its address is enough the next time");
    Ok(peer.addresses.into_iter().next().unwrap_or_default())
}

/// The address of a peer that was named by one, or by its token, which is used; a peer that does not listen yet is waited
/// for.
fn settle_one(said: &str, role: Role, policy: &Policy) -> Result<String> {
    if !Token::is_meant(said) {
        return Ok(said.into());
    }
    let (token, trust, begun): (Token, _, _) = (said.parse()?, policy.trust(), Instant::now());
    ensure!(token.role == role, "the token is of {}, which is no {role}", token.name);
    loop {
        let error = match join(trust, &token) {
            Ok(address) => return Ok(address),
            Err(error) => error,
        };
        // Used before: then both know each other, whatever has become of the token.
        let known = trust.known()?.by_key(&token.key).and_then(|peer| peer.addresses.first().cloned());
        if let Some(address) = known {
            return Ok(address);
        }
        if !matches!(error, JoinError::Unreached { .. }) || begun.elapsed() >= JOIN_PATIENCE {
            return Err(error.into());
        }
        std::thread::sleep(JOIN_AGAIN);
    }
}

/// The store that `text` names, by its URL or by a witness's token.
pub fn resolve_store(text: &str, policy: &Policy) -> Result<ArbiterPlace> {
    let address = settle_one(text, Role::Witness, policy)?;
    Ok(if Token::is_meant(text) { ArbiterPlace::Witness(address) } else { address.parse()? })
}

/// Replaces the tokens of switches by their addresses. A token is a secret, and must not reach a status or a peer.
pub fn resolve_switches(nets: &mut [Net], policy: &Policy) -> Result<()> {
    for switch in
        nets.iter_mut().filter_map(|net| net.switch.as_mut()).filter(|switch| Token::is_meant(switch))
    {
        *switch = format!("tcp:{}", settle_one(switch, Role::Switch, policy)?);
    }
    Ok(())
}
