//! `pollux api`: the TCP listener and the tokens of the HTTP API.

use crate::global::GlobalArgs;
use anyhow::{Context, Result};
use clap::{Args, Subcommand};
use pollux_api::{Certificate, Error, ErrorCode, Interval, ListenerSettings, Remote, TokenInfo, TokenRole};
use serde_json::json;
use std::io::Write;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

/// Where a daemon listens unless the user chooses an address.
pub const DEFAULT_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 7878);

#[derive(Subcommand, Debug)]
pub enum ApiCommand {
    /// Serve the API, the metrics and the dashboard on TCP with TLS, from now on
    Listen(ListenArgs),
    /// Stop serving on TCP
    Close,
    /// Create a token that every host accepts, and print it
    Token {
        /// The token's name in the audit log
        name: String,
        /// What the token allows
        #[arg(long)]
        role: TokenRole,
        /// Refuse the token after this time, such as 90d [default: never]
        #[arg(long, value_name = "DURATION")]
        expires: Option<Interval>,
        /// Write a context file with the token, the hosts' addresses and the CA, instead of printing the token
        #[arg(short, long, value_name = "FILE")]
        output: Option<PathBuf>,
    },
    /// List the tokens
    Tokens,
    /// Revoke a token, and all tokens that were created with it
    Revoke {
        /// The token's name
        name: String,
    },
    /// Print the certificate of the cluster's CA, for browsers and Prometheus
    Ca,
}

#[derive(Args, Debug)]
pub struct ListenArgs {
    /// Where this host listens; 0.0.0.0 stands for all of its addresses
    #[arg(value_name = "IP:PORT", default_value_t = DEFAULT_ADDRESS)]
    address: SocketAddr,
    /// A DNS name or an IP address by which clients reach this host
    #[arg(long)]
    name: Vec<String>,
    /// Use this certificate chain (PEM) instead of one from the cluster's CA
    #[arg(long, value_name = "FILE", requires = "key")]
    cert: Option<PathBuf>,
    /// The private key (PEM) for --cert
    #[arg(long, value_name = "FILE", requires = "cert")]
    key: Option<PathBuf>,
}

pub fn run(command: ApiCommand, global: &GlobalArgs) -> Result<()> {
    let daemon = global.daemon()?;
    match command {
        ApiCommand::Listen(ListenArgs { address, name, cert, key }) => {
            let read = |path: PathBuf| {
                pollux_compose::read_text(&path).with_context(|| format!("cannot read {}", path.display()))
            };
            let certificate =
                cert.zip(key).map(|(chain, key)| anyhow::Ok(Certificate { chain: read(chain)?, key: read(key)? }));
            let url =
                daemon.listen(&ListenerSettings { address, names: name, certificate: certificate.transpose()? })?.url;
            global.print(&json!({ "url": url }), url.unwrap_or_default())
        }
        ApiCommand::Close => {
            daemon.close_listener().map(|()| global.print_message("the daemon serves only its Unix socket"))?
        }
        ApiCommand::Token { name, role, expires, output } => {
            let info = TokenInfo { name, role, expires_s: expires.map(expiry_s).transpose()? };
            if let Some(path) = output {
                return write_context(&info, &path, global);
            }
            let token = daemon.create_token(&info)?;
            global.print(&token, &token.token)
        }
        ApiCommand::Tokens => global.print_table(&daemon.tokens()?, ["NAME", "ROLE", "EXPIRES"], |token| {
            [token.name.clone(), format!("{:?}", token.role).to_lowercase(), describe_expiry(token)]
        }),
        ApiCommand::Revoke { name } => {
            daemon.revoke_token(&name).map(|()| global.print_message(format_args!("{name}: revoked")))?
        }
        ApiCommand::Ca => daemon.listener().map(|info| global.print(&json!({ "ca": info.ca }), info.ca.trim_end()))?,
    }
}

/// Returns when a token with this lifetime expires, in seconds since 1970. Fails if that is after 2106.
pub fn expiry_s(lifetime: Interval) -> Result<u32> {
    let expiry = UNIX_EPOCH.elapsed().unwrap_or_default() + lifetime.0;
    u32::try_from(expiry.as_secs()).context("cannot set an expiry after 2106")
}

fn describe_expiry(token: &TokenInfo) -> String {
    let Some(seconds) = token.expires_s else { return "never".into() };
    let expiry = Duration::from_secs(seconds.into());
    let note = if UNIX_EPOCH + expiry <= SystemTime::now() { " (expired)" } else { "" };
    format!("{}{note}", pollux_api::format_rfc3339(expiry, 0))
}

fn write_context(token: &TokenInfo, path: &std::path::Path, global: &GlobalArgs) -> Result<()> {
    let daemon = global.daemon()?;
    let hosts: Vec<_> = daemon.hosts()?.hosts.into_iter().filter_map(|host| host.api_url).collect();
    let error = Error::new(ErrorCode::WrongState, "cannot write a context: no host serves the API on TCP");
    anyhow::ensure!(!hosts.is_empty(), error.hint("run `pollux api listen 0.0.0.0:7878` on the hosts first"));
    let ca = Some(daemon.listener()?.ca);
    // The file comes first, so that no token is created that cannot be saved.
    let file = std::fs::File::options().write(true).create_new(true).mode(0o600).open(path);
    let mut file = file.with_context(|| format!("cannot create {}", path.display()))?;
    let token = daemon.create_token(token).inspect_err(|_| _ = std::fs::remove_file(path))?.token;
    file.write_all(toml::to_string(&Remote { hosts, token, ca })?.as_bytes())?;
    global.print_message(format_args!("use it with `pollux --context {}`, or set POLLUX_CONTEXT", path.display()))
}
