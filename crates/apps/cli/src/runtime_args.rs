//! The flags of `docker run` that set the privileges, limits, kernel parameters and name resolution of a native workload.

use crate::spec_args::override_list;
use clap::{Args, ValueEnum};
use pollux_api::ByteSize;
use pollux_api::spec::{Native, Tmpfs, Ulimit, normalize_target};

const SHM_PATH: &str = "/dev/shm";

#[derive(Args, Clone, PartialEq, Debug, Default)]
#[command(next_help_heading = "Privileges and limits of native workloads")]
pub struct RuntimeArgs {
    /// Reap orphaned processes, and let signals from the container end PID 1
    #[arg(long)]
    init: bool,
    /// Make the root file system read-only
    #[arg(long)]
    read_only: bool,
    /// Add a capability, or ALL
    #[arg(long, value_name = "NAME")]
    cap_add: Vec<String>,
    /// Remove a capability, or ALL
    #[arg(long, value_name = "NAME")]
    cap_drop: Vec<String>,
    /// Set a security option
    #[arg(long, value_name = "OPTION")]
    security_opt: Option<SecurityOption>,
    /// Add a supplementary group, by name or number
    #[arg(long, value_name = "GROUP")]
    group_add: Vec<String>,
    /// The most processes and threads; -1 for no limit
    #[arg(long, value_name = "N", allow_negative_numbers = true)]
    pids_limit: Option<i32>,
    /// Set a resource limit, such as nofile=1024:4096; -1 for no limit
    #[arg(long, value_name = "NAME=SOFT[:HARD]", value_parser = parse_ulimit)]
    ulimit: Vec<(String, Ulimit)>,
    /// Set a kernel parameter, such as net.core.somaxconn=1024
    #[arg(long, value_name = "NAME=VALUE", value_parser = parse_sysctl)]
    sysctl: Vec<(String, String)>,
    /// The most that the files in /dev/shm may take [default: half of --memory]
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    shm_size: Option<ByteSize>,
    /// Add an entry to /etc/hosts
    #[arg(long, value_name = "NAME:IP", value_parser = parse_host)]
    add_host: Vec<String>,
    /// A search domain for /etc/resolv.conf
    #[arg(long, value_name = "DOMAIN")]
    dns_search: Vec<String>,
    /// An option for /etc/resolv.conf, such as ndots:2
    #[arg(long, value_name = "OPTION", alias = "dns-opt")]
    dns_option: Vec<String>,
}

#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
enum SecurityOption {
    /// Ignore set-user-ID bits and file capabilities
    #[value(aliases = ["no-new-privileges:true", "no-new-privileges=true"])]
    NoNewPrivileges,
}

fn parse_ulimit(text: &str) -> Result<(String, Ulimit), String> {
    let parse = || {
        let (name, limits) = text.split_once('=')?;
        let (soft, hard) = limits.split_once(':').unwrap_or((limits, limits));
        Some((name.into(), Ulimit { soft: soft.parse().ok()?, hard: hard.parse().ok()? }))
    };
    parse().ok_or_else(|| "expected NAME=SOFT[:HARD], such as nofile=1024:4096".into())
}

fn parse_sysctl(text: &str) -> Result<(String, String), String> {
    let (name, value) = text.split_once('=').ok_or("expected NAME=VALUE")?;
    Ok((name.into(), value.into()))
}

/// Also accepts Docker's units, such as `256m` and `1gb`.
fn parse_size(text: &str) -> Result<ByteSize, String> {
    text.parse().or_else(|_| text.to_ascii_uppercase().trim_end_matches('B').parse())
}

/// Converts Docker's `NAME:IP` and `NAME=[IP]` to `NAME=IP`.
fn parse_host(text: &str) -> Result<String, String> {
    let (name, ip) = text.split_once(['=', ':']).ok_or("expected NAME:IP")?;
    Ok(format!("{name}={}", ip.trim_matches(['[', ']'])))
}

impl RuntimeArgs {
    pub fn apply(self, native: &mut Native) {
        let runtime = &mut native.runtime;
        runtime.init |= self.init;
        runtime.read_only |= self.read_only;
        runtime.no_new_privileges |= self.security_opt == Some(SecurityOption::NoNewPrivileges);
        override_list(&mut runtime.cap_add, self.cap_add);
        override_list(&mut runtime.cap_drop, self.cap_drop);
        override_list(&mut runtime.group_add, self.group_add);
        if let Some(limit) = self.pids_limit {
            runtime.pids_limit = u32::try_from(limit).ok().filter(|&limit| limit > 0);
        }
        runtime.ulimits.extend(self.ulimit);
        native.sysctls.extend(self.sysctl);
        override_list(&mut native.resolver.hosts, self.add_host);
        override_list(&mut native.resolver.search, self.dns_search);
        override_list(&mut native.resolver.options, self.dns_option);
        if self.shm_size.is_some() {
            native.tmpfs.retain(|tmpfs| normalize_target(&tmpfs.target) != SHM_PATH);
            native.tmpfs.push(Tmpfs { target: SHM_PATH.into(), size: self.shm_size, ..Tmpfs::default() });
        }
    }
}
