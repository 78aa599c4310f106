//! `pollux serve switch`: runs a user-space network switch for workloads outside the cluster network.

use crate::global::GlobalArgs;
use crate::tokens::{TokenArgs, TrustArgs};
use anyhow::{Context, Result};
use clap::Args;
use pollux_api::spec::Port;
use pollux_api::{Error, ErrorCode, Request, Response, SwitchPort, SwitchStatus, describe, paths, server};
use pollux_switch::{Snapshot, StopHandle, Subnet, Switch, SwitchAddr};
use pollux_trust::Role;
use std::net::{Ipv4Addr, SocketAddr};

#[derive(Args, Debug)]
pub struct SwitchArgs {
    /// Where workloads attach: unix:PATH from this host, or tcp:HOST:PORT from known hosts
    #[arg(long, value_name = "ADDRESS")]
    listen: SwitchAddr,
    /// Publish a port of the first guest; without IP, on all addresses
    #[arg(short, long, value_name = "[IP:]HOST_PORT:PORT[/udp]")]
    publish: Vec<Port>,
    /// The network of the guests and the gateway [default: 10.0.2.0/24]
    #[arg(long, value_name = "ADDRESS/PREFIX")]
    subnet: Option<Subnet>,
    /// Do not let guests connect to the outside
    #[arg(long)]
    no_nat: bool,
    /// Let guests reach this host's loopback interface at the gateway's address
    #[arg(long)]
    host_loopback: bool,
    /// The first address that DHCP leases, and the target of --publish [default: 10.0.2.15]
    #[arg(long, value_name = "IP")]
    guest: Option<Ipv4Addr>,
    #[command(flatten)]
    trust: TrustArgs,
    #[command(flatten)]
    tokens: TokenArgs,
}

pub fn run(args: SwitchArgs, global: &GlobalArgs) -> Result<()> {
    let policy = args.trust.policy();
    let mut config = pollux_vmm::publish::switch_config(args.listen, &args.publish);
    (config.policy, config.nat, config.host_loopback) = (policy.clone(), !args.no_nat, args.host_loopback);
    args.subnet.into_iter().for_each(|subnet| config.set_subnet(subnet));
    config.dhcp_first = args.guest.or(config.dhcp_first);
    let switch = Switch::bind(config)?;
    let bound = switch.bound().clone();
    bound.forwards.iter().for_each(|address| tracing::info!(%address, "published"));
    // Install the signal handler before the status socket exists, because a client that sees the socket may send a
    // signal.
    let stop_handle = StopHandle::new().context("cannot start the switch")?;
    let (mut signals, signal_stop_handle) = (pollux_io::signals::termination_signals()?, stop_handle.clone());
    std::thread::Builder::new().name("signals".into()).spawn(move || {
        signals.forever().next();
        signal_stop_handle.stop();
    })?;
    let name = match &bound.listen {
        SwitchAddr::Unix(path) => path.file_stem().unwrap_or_default().to_string_lossy().into_owned(),
        SwitchAddr::Tcp(address) => {
            args.tokens.issue(&policy, Role::Switch, address.parse()?, global)?;
            format!("switch-{}", address.rsplit(':').next().unwrap_or_default())
        }
    };
    let (stats, published) = (switch.stats(), bound.forwards);
    let serve = || -> Result<_> {
        let socket = paths::socket(&paths::create_run_dir()?, &name, paths::SWITCH_EXTENSION);
        Ok(server::serve(&socket, move |request, _| match request {
            Request::SwitchStatus => Ok(Some(Response::Switch(to_api_status(stats.snapshot(), &published)))),
            _ => Err(Error::new(
                ErrorCode::InvalidRequest,
                "this socket belongs to a network switch, which supports only the `status` request",
            )),
        })?)
    };
    let _server =
        serve().inspect_err(|error| tracing::warn!("`pollux status` will not show this switch: {}", describe(error)));
    tracing::info!(listen = %bound.listen, "the switch is running");
    Ok(switch.run(&stop_handle)?)
}

fn to_api_status(Snapshot { ports, gateway, .. }: Snapshot, published: &[SocketAddr]) -> SwitchStatus {
    let ports = ports.into_iter().map(|port| SwitchPort {
        id: port.id,
        peer: port.peer,
        frames_in: port.frames_in,
        bytes_in: port.bytes_in,
        frames_out: port.frames_out,
        bytes_out: port.bytes_out,
        dropped: port.drops,
        forged: port.forged,
    });
    SwitchStatus {
        published: published.into(),
        ports: ports.collect(),
        frames_in: gateway.frames_in,
        frames_out: gateway.frames_out,
        refused: gateway.refused,
        tcp_opened: gateway.tcp_opened,
        tcp_failed: gateway.tcp_failed,
        udp_datagrams: gateway.udp_datagrams,
        moves: gateway.moves,
    }
}
