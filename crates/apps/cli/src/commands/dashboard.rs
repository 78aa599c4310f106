//! `pollux dashboard`: prints a link that signs in to the dashboard.
//!
//! The token is in the link's fragment, which a browser sends to no server, not even as the `Referer` (RFC 9110, 10.1.3).

use super::api;
use crate::global::GlobalArgs;
use anyhow::{Context, Result};
use clap::Args;
use pollux_api::{DaemonClient, ErrorCode, Interval, ListenerSettings, TokenInfo, TokenRole};
use std::net::SocketAddr;
use std::time::{Duration, UNIX_EPOCH};

/// Precedes the time of its creation in the name of a link's token.
const TOKEN_PREFIX: &str = "dashboard-link-";

#[derive(Args, Debug)]
pub struct DashboardArgs {
    /// What the link allows
    #[arg(long, default_value = "admin")]
    role: TokenRole,
    /// How long the link works
    #[arg(long, value_name = "DURATION", default_value = "12h")]
    expires: Interval,
}

pub fn run(args: &DashboardArgs, global: &GlobalArgs) -> Result<()> {
    let daemon = global.daemon()?;
    let url = match daemon.listener()?.url {
        Some(url) => url,
        None => listen_on_loopback(&daemon)?,
    };
    let now = UNIX_EPOCH.elapsed().unwrap_or_default();
    for token in daemon.tokens()?.iter().filter(|token| is_expired_link(token, now)) {
        match daemon.revoke_token(&token.name) {
            // Another command has revoked it.
            Err(error) if error.code == ErrorCode::NotFound => {}
            result => result?,
        }
    }
    let name = format!("{TOKEN_PREFIX}{}", now.as_millis());
    let info = TokenInfo { name, role: args.role, expires_s: Some(api::expiry_s(args.expires)?) };
    let link = format!("{url}/#token={}", daemon.create_token(&info)?.token);
    if !global.json {
        tracing::info!("the link works for {}, or until `pollux api revoke {}`", args.expires, info.name);
        tracing::info!("if the browser warns of the certificate, give it the CA that `pollux api ca` prints");
    }
    global.print(&serde_json::json!({ "url": link, "token_name": info.name }), &link)
}

/// An expired token would stay in `pollux api tokens`, and each link has a token of its own.
fn is_expired_link(token: &TokenInfo, now: Duration) -> bool {
    token.name.starts_with(TOKEN_PREFIX) && token.expires_s.is_some_and(|seconds| u64::from(seconds) <= now.as_secs())
}

/// Makes the daemon listen on the default address, or on a free port if that is in use. Returns its URL.
fn listen_on_loopback(daemon: &DaemonClient) -> Result<String> {
    let listen = |address| daemon.listen(&ListenerSettings { address, names: Vec::new(), certificate: None });
    let listener = match listen(api::DEFAULT_ADDRESS) {
        Err(error) if error.code == ErrorCode::AddressInUse => listen(SocketAddr::new(api::DEFAULT_ADDRESS.ip(), 0))?,
        result => result?,
    };
    let url = listener.url.context("another command has closed the listener")?;
    tracing::info!("the daemon now listens at {url}; for other machines, run `pollux api listen 0.0.0.0:7878`");
    Ok(url)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_expired_tokens_of_links_are_revoked() {
        let is_revoked = |name: &str, expires_s| {
            is_expired_link(&TokenInfo { name: name.into(), role: TokenRole::Read, expires_s }, Duration::from_secs(10))
        };
        assert!(is_revoked("dashboard-link-1", Some(10)));
        assert!(!is_revoked("dashboard-link-1", Some(11)));
        assert!(!is_revoked("dashboard-link-1", None));
        assert!(!is_revoked("dashboard", Some(1)));
    }
}
