//! The files of `/sys` and `/proc` that describe network interfaces and volumes.
//!
//! Source: Linux, `Documentation/ABI/testing/sysfs-class-net`, `sysfs-class-net-statistics` and
//! `Documentation/ABI/stable/sysfs-block`; proc_diskstats(5), proc_partitions(5).

use crate::config::LibosConfig;
use crate::fs::block_statistics::{DeviceStatistics, SECTOR_BYTES, device_minor, device_name};
use crate::kernel::Libos;
use crate::net::counters::LinkCounters;
use crate::net::netlink::{Interface, QUEUE_LENGTH};
use crate::procfs::system::SystemFile::{self, Link, Number, OfDevice, Text};
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;
use linux_raw_sys::net::net_device_flags::{IFF_LOWER_UP, IFF_RUNNING};

/// In the order of [`crate::net::Network::interfaces`].
const INTERFACE_NAMES: [&str; 2] = ["lo", "eth0"];
/// Events that do not occur on these interfaces.
const ZERO_COUNTERS: [&str; 9] = [
    "collisions",
    "rx_crc_errors",
    "rx_dropped",
    "rx_errors",
    "rx_fifo_errors",
    "rx_frame_errors",
    "tx_carrier_errors",
    "tx_dropped",
    "tx_errors",
];

fn interface(os: &Libos, index: usize) -> Interface {
    os.network.interfaces().nth(index).expect("only existing interfaces have files")
}

fn counters(os: &Libos, index: usize) -> LinkCounters {
    os.network.link_counters(&interface(os, index))
}

fn interface_files(index: usize) -> Vec<(&'static str, SystemFile)> {
    const STATE_FLAGS: u32 = IFF_RUNNING as u32 | IFF_LOWER_UP as u32;
    let is_loopback = index == 0;
    let file = |generate| OfDevice(generate, index);
    Vec::from([
        ("addr_len", Number(6)),
        ("address", file(|os, index| interface(os, index).mac_text())),
        ("broadcast", Text(if is_loopback { "00:00:00:00:00:00" } else { "ff:ff:ff:ff:ff:ff" })),
        ("carrier", Number(1)),
        ("dormant", Number(0)),
        ("duplex", Text("unknown")),
        ("flags", file(|os, index| format!("{:#x}", interface(os, index).flags & !STATE_FLAGS))),
        ("ifindex", file(|os, index| interface(os, index).index.to_string())),
        ("iflink", file(|os, index| interface(os, index).index.to_string())),
        ("mtu", file(|os, index| interface(os, index).mtu.to_string())),
        ("operstate", Text(if is_loopback { "unknown" } else { "up" })),
        ("speed", Text("-1")),
        ("statistics/multicast", file(|os, index| counters(os, index).received_multicast.to_string())),
        ("statistics/rx_bytes", file(|os, index| counters(os, index).received.bytes.to_string())),
        ("statistics/rx_packets", file(|os, index| counters(os, index).received.packets.to_string())),
        ("statistics/tx_bytes", file(|os, index| counters(os, index).sent.bytes.to_string())),
        ("statistics/tx_packets", file(|os, index| counters(os, index).sent.packets.to_string())),
        ("tx_queue_len", Number(QUEUE_LENGTH.into())),
        ("type", file(|os, index| interface(os, index).hardware_type.to_string())),
    ])
}

fn statistics(os: &Libos, volume: usize) -> &DeviceStatistics {
    os.fs.block_statistics().of(&os.context.config.volumes[volume])
}

fn volume_files(volume: usize) -> Vec<(&'static str, SystemFile)> {
    let file = |generate| OfDevice(generate, volume);
    Vec::from([
        ("dev", file(|_, volume| format!("0:{}", device_minor(volume)))),
        ("queue/hw_sector_size", Number(SECTOR_BYTES)),
        ("queue/logical_block_size", Number(SECTOR_BYTES)),
        ("queue/physical_block_size", Number(pollux_volume::BLOCK_BYTES)),
        ("removable", Number(0)),
        ("ro", Number(0)),
        ("size", file(|os, volume| (os.context.config.volumes[volume].bytes / SECTOR_BYTES).to_string())),
        ("stat", file(|os, volume| statistics(os, volume).fields(os.context.now))),
    ])
}

/// Returns the directories of the machine's devices in `/sys`, by path.
pub(super) fn device_files(config: &LibosConfig) -> Vec<(String, SystemFile)> {
    let mut files = Vec::new();
    for (index, name) in INTERFACE_NAMES.into_iter().enumerate().take(1 + usize::from(config.net.is_some())) {
        let directory = format!("/sys/devices/virtual/net/{name}");
        files.extend(interface_files(index).into_iter().map(|(path, file)| (format!("{directory}/{path}"), file)));
        files.extend(ZERO_COUNTERS.map(|counter| (format!("{directory}/statistics/{counter}"), Number(0))));
        let target = if index == 0 { "../../devices/virtual/net/lo" } else { "../../devices/virtual/net/eth0" };
        files.push((format!("/sys/class/net/{name}"), Link(target)));
    }
    for volume in 0..config.persistent_volumes().len() {
        let directory = format!("/sys/block/{}", device_name(volume));
        files.extend(volume_files(volume).into_iter().map(|(path, file)| (format!("{directory}/{path}"), file)));
    }
    files
}

/// `/proc/diskstats`.
pub(super) fn disk_statistics(os: &mut Libos) -> String {
    let line = |volume| {
        format!(
            "   0 {:7} {} {}\n",
            device_minor(volume),
            device_name(volume),
            statistics(os, volume).fields(os.context.now)
        )
    };
    (0..os.context.config.persistent_volumes().len()).map(line).collect()
}

/// `/proc/partitions`.
pub(super) fn partitions(os: &mut Libos) -> String {
    let mut text = String::from("major minor  #blocks  name\n\n");
    for (index, volume) in os.context.config.persistent_volumes().iter().enumerate() {
        text += &format!("   0  {:7} {:10} {}\n", device_minor(index), volume.bytes / 1024, device_name(index));
    }
    text
}

/// `io.stat` of the cgroup.
pub(super) fn cgroup_io(os: &mut Libos) -> String {
    let line = |volume| {
        let DeviceStatistics { reads, writes, discards, .. } = statistics(os, volume);
        format!(
            "0:{} rbytes={} wbytes={} rios={} wios={} dbytes={} dios={}\n",
            device_minor(volume),
            reads.bytes,
            writes.bytes,
            reads.requests,
            writes.requests,
            discards.bytes,
            discards.requests
        )
    };
    (0..os.context.config.persistent_volumes().len()).map(line).collect()
}
