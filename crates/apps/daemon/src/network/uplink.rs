//! Chooses the device through which a floating address reaches the operator's network.

use crate::host::config::Config;
use if_addrs::IfAddr;
use pollux_api::{Error, ErrorCode};
use pollux_io::net::{Link, Uplink, UplinkMode};
use std::net::Ipv4Addr;

/// An IPv4 address of one of this host's devices.
#[derive(Debug)]
struct LocalAddress {
    device: String,
    ip: Ipv4Addr,
    netmask: Ipv4Addr,
}

fn local_addresses() -> Result<Vec<LocalAddress>, String> {
    let interfaces = if_addrs::get_if_addrs().map_err(|error| format!("cannot list the devices: {error}"))?;
    let mut addresses = Vec::new();
    for interface in interfaces.into_iter().filter(|interface| !interface.is_loopback()) {
        let IfAddr::V4(address) = interface.addr else { continue };
        // The label of a further address has the form `eth0:1`.
        let device = interface.name.split(':').next().unwrap_or_default().into();
        addresses.push(LocalAddress { device, ip: address.ip, netmask: address.netmask });
    }
    Ok(addresses)
}

/// Returns the only device with an address in the network of `floating`, or why there is no such choice.
fn only_device(addresses: &[LocalAddress], floating: Ipv4Addr) -> Result<&str, String> {
    let neighbors = addresses.iter().filter(|address| address.ip & address.netmask == floating & address.netmask);
    let mut devices = Vec::from_iter(neighbors.map(|address| address.device.as_str()));
    devices.sort_unstable();
    devices.dedup();
    match devices[..] {
        [device] => Ok(device),
        [] => Err(format!("no device is in the network of {floating}")),
        _ => Err(format!("{} are in the network of {floating}", devices.join(" and "))),
    }
}

fn detect(floating: Ipv4Addr) -> Result<Uplink, String> {
    let device = only_device(&local_addresses()?, floating)?.to_owned();
    let link = Link::by_name(&device).map_err(|error| format!("cannot find the device {device}: {error}"))?;
    let mode = if link.kind == "bridge" { UplinkMode::Bridge } else { UplinkMode::Interface };
    Ok(Uplink { mode, device })
}

/// Returns the configured uplink, or else the only device in the network of `floating`.
///
/// Fails with `NetworkError` if the configuration is invalid, or if there is no such device or more than one.
pub(super) fn choose(config: &Config, floating: Ipv4Addr) -> Result<Uplink, Error> {
    let uplink = config.network.uplink().and_then(|configured| configured.map_or_else(|| detect(floating), Ok));
    uplink.map_err(|cause| {
        let host = &config.name;
        let error = Error::new(ErrorCode::NetworkError, format!("cannot choose a device for --ip on {host}: {cause}"));
        error.hint(format!("run `pollux cluster set --interface DEVICE` on {host}, or use --bridge or --routed"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn device_is_detected_only_if_no_other_is_in_the_network() {
        let addresses =
            [("eth0", [10, 1, 0, 1]), ("eth0", [10, 1, 0, 2]), ("eth1", [10, 2, 0, 1]), ("wlan0", [10, 2, 0, 2])];
        let addresses = addresses.map(|(device, ip)| LocalAddress {
            device: device.into(),
            ip: ip.into(),
            netmask: [255, 255, 255, 0].into(),
        });
        let device = |ip: [u8; 4]| only_device(&addresses, ip.into());
        assert_eq!(device([10, 1, 0, 50]), Ok("eth0"));
        assert_eq!(device([10, 2, 0, 50]), Err("eth1 and wlan0 are in the network of 10.2.0.50".into()));
        assert_eq!(device([10, 1, 1, 50]), Err("no device is in the network of 10.1.1.50".into()));
    }
}
