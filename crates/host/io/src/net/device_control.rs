//! What a NIC does to its TAP or macvtap device that needs a capability, or runs a program. A replica's broker does that
//! for it.
//!
//! Invariant: a replica names only the device. The address, the uplink and the hook come from the broker's settings.

use super::netlink::Link;
use super::tap::TapConfig;
use super::uplink::{Uplink, UplinkMode};
use super::{gratuitous_arp, hook};
use crate::sys::tap;
use pollux_fs::broker::{self, Channel, Service};
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io;
use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;

/// A device of a workload.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct DeviceGrant {
    pub config: TapConfig,
    /// The guest's address on it, if the specification has one.
    pub address: Option<Ipv4Addr>,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) enum Operation {
    /// Returns the descriptor.
    Open { has_offloads: bool },
    /// Makes the host pass the address's traffic to the device. Idempotent.
    Attract,
    /// Undoes that.
    Deactivate,
    /// In routed mode, the guest's announcement ends at this host, which repeats it with its own MAC address.
    Announce,
    /// Runs the address hook once. Closing the channel kills it.
    RunHook { generation: u64 },
}

#[derive(Debug, Serialize, Deserialize)]
struct Request {
    device: String,
    operation: Operation,
}

impl DeviceGrant {
    /// Starts `operation` in the broker, or in a thread if this process has none. Returns the channel of the response.
    pub(super) fn start(&self, operation: Operation) -> io::Result<Channel> {
        let channel = if broker::is_installed() {
            Channel::open(Service::Device)?
        } else {
            let (own, other) = Channel::pair()?;
            let grants = [self.clone()];
            std::thread::Builder::new().name("device".into()).spawn(move || serve_devices(&grants, "", &other))?;
            own
        };
        channel.send(&Request { device: self.config.name.clone(), operation }, &[])?;
        Ok(channel)
    }

    pub(super) fn request(&self, operation: Operation) -> io::Result<Option<File>> {
        let ((), mut descriptors) = self.start(operation)?.receive_response()?;
        Ok(descriptors.pop().map(File::from))
    }

    pub(super) fn mode(&self) -> Option<UplinkMode> {
        self.config.uplink.as_ref().map(|uplink| uplink.mode)
    }

    fn perform(&self, operation: Operation, workload: &str, channel: &Channel) -> io::Result<Option<OwnedFd>> {
        // Opening a TAP device that does not exist would create one that leads nowhere.
        let link = || Link::by_name(&self.config.name);
        match (operation, self.mode(), self.address) {
            (Operation::Open { has_offloads }, ..) => {
                let link = link()?;
                let macvtap_index = (link.kind == "macvtap").then_some(link.index);
                return Ok(Some(tap::open_for_guest(&link.name, macvtap_index, has_offloads)?.into()));
            }
            (Operation::Attract, Some(UplinkMode::Interface), _) => link()?.set_up()?,
            (Operation::Attract, Some(UplinkMode::Routed), Some(address)) => link()?.replace_route(address)?,
            (Operation::Deactivate, Some(UplinkMode::Interface), _) => link()?.set_down()?,
            (Operation::Deactivate, Some(UplinkMode::Routed), Some(address)) => link()?.delete_route(address)?,
            (Operation::Announce, Some(UplinkMode::Routed), Some(address)) => self.announce(address)?,
            (Operation::RunHook { generation }, ..) => hook::run_once(self, workload, generation, channel)?,
            _ => {}
        }
        Ok(None)
    }

    fn announce(&self, address: Ipv4Addr) -> io::Result<()> {
        let Some(Uplink { device, .. }) = &self.config.uplink else { return Ok(()) };
        let link = Link::by_name(device)?;
        tap::send_on_device(link.index, &gratuitous_arp(link.mac, address))
    }
}

/// Serves one request of a replica of `workload`, whose devices are `grants`.
///
/// Fails as described at [`Channel`].
pub fn serve_devices(grants: &[DeviceGrant], workload: &str, channel: &Channel) -> io::Result<()> {
    let (request, _): (Request, _) = channel.receive()?;
    let grant =
        grants.iter().find(|grant| grant.config.name == request.device).ok_or_else(|| broker::refusal(&request));
    match grant.and_then(|grant| grant.perform(request.operation, workload, channel)) {
        Ok(descriptor) => channel.respond(Ok(()), descriptor.as_slice()),
        Err(error) => channel.respond(Err::<(), _>(error), &[]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn device_of_another_workload_is_refused() {
        let config = TapConfig { name: "own".into(), ..TapConfig::default() };
        let (replica, broker) = Channel::pair().expect("create a channel");
        replica.send(&Request { device: "lo".into(), operation: Operation::Deactivate }, &[]).expect("send");
        serve_devices(&[DeviceGrant { config, address: None }], "db", &broker).expect("serve the request");
        let error = replica.receive_response::<()>().expect_err("the broker refuses");
        assert_eq!(error.kind(), io::ErrorKind::PermissionDenied);
    }
}
