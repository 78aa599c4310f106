//! The flags and join tokens with which a witness (tie-breaker server) and its clients authenticate each other.
//!
//! A server issues tokens, and a client may use one in place of the server's address.

use crate::errors::invalid_argument;
use crate::global::GlobalArgs;
use anyhow::{Context, Result, ensure};
use clap::Args;
use pollux_io::outfile::{self, Content};
use pollux_store::StoreUrl;
use pollux_trust::{HANDSHAKE_TIMEOUT, Invitation, JoinError, Policy, Role, Token, Trust};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

/// How long a client waits for the token's server to listen.
const JOIN_TIMEOUT: Duration = Duration::from_secs(30);
const JOIN_RETRY_INTERVAL: Duration = Duration::from_millis(200);
const MAX_TOKENS: u32 = 64;

#[derive(Args, Clone, Debug, Default)]
pub struct TrustArgs {
    /// The directory with this host's key and known peers; if set, TCP is authenticated on loopback too
    /// [default: /var/lib/pollux/trust for root, else ~/.local/state/pollux/trust]
    #[arg(long, value_name = "DIR", env = "POLLUX_TRUST", hide_env_values = true)]
    pub trust: Option<PathBuf>,
}

impl TrustArgs {
    /// The policy that decides which TCP connections use TLS.
    pub fn policy(&self) -> Policy {
        Policy::new(self.trust.clone())
    }
}

#[derive(Args, Clone, Debug, Default)]
pub struct TokenArgs {
    /// Print N tokens, each of which admits one host within an hour [default: 2 if no host is known yet]
    #[arg(long, value_name = "N")]
    pub tokens: Option<u32>,
    /// Write the tokens to this file, with mode 0600, instead of printing them
    #[arg(long, value_name = "FILE")]
    pub token_file: Option<PathBuf>,
}

impl TokenArgs {
    /// Issues tokens for the server at `listen_address`, if they were requested or no host is known yet.
    pub fn issue(
        &self,
        policy: &Policy,
        server_role: Role,
        listen_address: SocketAddr,
        global: &GlobalArgs,
    ) -> Result<()> {
        if policy.is_plaintext(listen_address.ip()) {
            let is_requested = self.tokens.is_some_and(|count| count > 0) || self.token_file.is_some();
            ensure!(
                !is_requested,
                invalid_argument(
                    format!("cannot issue tokens: connections to {listen_address} are not authenticated"),
                    "add --trust DIR, or leave out --tokens and --token-file"
                )
            );
            return Ok(());
        }
        let trust = policy.trust();
        let has_no_hosts = !trust.known_peers()?.peers().iter().any(|peer| peer.has_any_role(&[Role::Host]));
        // One token for the primary's host and one for the backup's.
        let default_count = 2;
        let is_requested = has_no_hosts || self.token_file.is_some();
        let count = self.tokens.unwrap_or(if is_requested { default_count } else { 0 });
        let message = format!("cannot issue {count} tokens: the limit is {MAX_TOKENS}");
        ensure!(count <= MAX_TOKENS, invalid_argument(message, "create more with `pollux cluster trust token`"));
        if count == 0 {
            return Ok(());
        }
        let addresses = Policy::reachable_addresses(listen_address).context("cannot list this host's addresses")?;
        let joiner = Role::Host;
        let valid = Invitation::DEFAULT_VALIDITY;
        let invitation =
            Invitation { name: None, joiner_role: joiner, issuer_role: server_role, addresses, validity: valid };
        let tokens: Result<Vec<_>, _> = (0..count).map(|_| trust.invite(&invitation)).collect();
        let text: String = tokens?.iter().map(|token| format!("{token}\n")).collect();
        match &self.token_file {
            Some(path) => {
                // Another user may have put a symlink or a FIFO there.
                let is_special = path.symlink_metadata().is_ok_and(|metadata| !metadata.is_file());
                ensure!(!is_special, invalid_argument("--token-file is not a regular file", "choose another path"));
                outfile::check(path, Content::Text)?;
                pollux_fs::replace(path, 0o600, text.as_bytes())
                    .with_context(|| format!("cannot write {}", path.display()))?;
            }
            None => {
                tracing::info!("each of these tokens admits one host, and expires in an hour:");
                text.lines().try_for_each(|token| global.print(&serde_json::json!({ "token": token }), token))?;
            }
        }
        Ok(())
    }
}

/// Redeems a token, and returns the address at which its server responded.
fn redeem_token(trust: &Trust, token: &Token) -> Result<String, JoinError> {
    let peer = trust.join(token, &[], HANDSHAKE_TIMEOUT)?;
    tracing::info!(peer = peer.name, key = %peer.key, "added a known peer; later connections need no token");
    Ok(peer.addresses.into_iter().next().unwrap_or_default())
}

/// Returns `text` if it is an address. If it is a token, redeems it and returns the server's address.
fn resolve_address(text: &str, role: Role, policy: &Policy) -> Result<String> {
    if !Token::looks_like_token(text) {
        return Ok(text.into());
    }
    let token: Token = text.parse()?;
    let trust = policy.trust();
    let started = Instant::now();
    let message = format!("cannot use the token: {} is a {}, not a {role}", token.name, token.role);
    ensure!(token.role == role, invalid_argument(message, &format!("use a token that the {role} has printed")));
    loop {
        let error = match redeem_token(trust, &token) {
            Ok(address) => return Ok(address),
            Err(error) => error,
        };
        // If the token was used before, the peer is known, even if the token has since expired.
        let known_address = trust.known_peers()?.by_key(&token.key).and_then(|peer| peer.addresses.first().cloned());
        if let Some(address) = known_address {
            return Ok(address);
        }
        if !matches!(error, JoinError::Unreachable { .. }) || started.elapsed() >= JOIN_TIMEOUT {
            return Err(error.into());
        }
        std::thread::sleep(JOIN_RETRY_INTERVAL);
    }
}

/// The store that `text` names, by its URL or by a witness's token.
pub fn resolve_store(text: &str, policy: &Policy) -> Result<StoreUrl> {
    let address = resolve_address(text, Role::Witness, policy)?;
    Ok(if Token::looks_like_token(text) { StoreUrl::Witness(address) } else { address.parse()? })
}
