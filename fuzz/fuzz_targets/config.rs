//! Fuzzes parsing text that a user writes: a workload specification, the values of flags, an image's name, a subnet
//! and a webhook's URL. Also fuzzes decoding a claim (a replica's primary-election record), which any process with
//! access to the store may have written.
//!
//! Invariants for any text: no panic; a valid specification is within the machine's limits; a printed value parses as
//! the same value. The source files of the switch and of the names are included unchanged.
#![no_main]
#![allow(dead_code, unreachable_pub, reason = "only part of the included source is fuzzed")]

#[path = "../../crates/host/gateway/src/config.rs"]
mod config;
#[path = "../../crates/host/gateway/src/egress.rs"]
mod egress;
#[path = "../../crates/host/registry/src/name.rs"]
mod image_name;

use config::{Config, Subnet};
use libfuzzer_sys::fuzz_target;
use pollux_api::spec::{
    Console, Destination, Disk, InterfaceAddress, Mac, Machine, MountRequest, Net, Port, Seed, SpecFile,
};
use pollux_api::{ByteSize, Interval};
use pollux_codec::crc32c;
use pollux_riscv::config::{MAX_HARTS, VIRTIO_SLOTS};
use std::fmt::{Debug, Display};
use std::net::Ipv4Addr;
use std::str::FromStr;

fn spec_file(text: String) {
    let open = |text| SpecFile::new("/vm/vm.toml".into(), text);
    let file = open(text);
    let Ok(spec) = file.parse() else { return };
    for error in [spec.validate_foreground(), spec.validate_managed()].into_iter().filter_map(Result::err) {
        assert!(file.locate(error).hint.is_some());
    }
    if spec.validate().is_err() {
        return;
    }
    assert!(spec.protection.failure_timeout.0 / 2 >= spec.protection.heartbeat_interval.0);
    let memory = spec.memory_bytes();
    assert!(memory.is_multiple_of(2 << 20) && (16 << 20..=64 << 30).contains(&memory));
    if let Machine::Riscv(riscv) = &spec.machine {
        assert!((1..=MAX_HARTS).contains(&riscv.cpus) && riscv.disks.len() + spec.nets.len() <= VIRTIO_SLOTS);
    }
    assert!(spec.nets.iter().enumerate().all(|(index, net)| net.mac(&spec.name, index)[0] & 1 == 0));
    assert_eq!(open(spec.to_toml().expect("all paths are UTF-8")).parse(), Ok(spec));
}

fn round_trip<T: FromStr + Display + PartialEq + Debug>(text: &str) -> Option<T> {
    let value: T = text.parse().ok()?;
    assert_eq!(value.to_string().parse().ok().as_ref(), Some(&value));
    Some(value)
}

/// Parses the text as the value of each kind of flag.
fn flag(text: &str) {
    let _ = (text.parse::<Disk>(), text.parse::<Net>(), pollux_arbiter::validate_name(text));
    let _ = (MountRequest::parse_volume(text), MountRequest::parse_mount(text), MountRequest::parse_tmpfs(text));
    let _ = (round_trip::<ByteSize>(text), round_trip::<Interval>(text), round_trip::<Seed>(text));
    let _ = (round_trip::<InterfaceAddress>(text), round_trip::<Destination>(text));
    let _ = (round_trip::<Mac>(text), round_trip::<Port>(text), round_trip::<Console>(text));
}

/// Uses each line as a switch's subnet or address.
fn switch(text: &str) {
    let mut config = Config::new("switch".into());
    for line in text.lines() {
        if let Some(subnet) = round_trip::<Subnet>(line) {
            let _ = (subnet.mask(), subnet.broadcast());
            config.subnet = subnet;
        }
        if let Ok(address) = line.parse::<Ipv4Addr>() {
            let _ = config.subnet.has_host(address);
            config.gateway = address;
            config.dns = None;
            if address.octets()[3] & 1 != 0 {
                config.dhcp_first = None;
            }
        }
    }
    if config.check().is_ok() {
        assert!(config.subnet.has_host(config.gateway));
    }
}

/// The shortest form of an image's name means the same image.
fn image(text: &str) {
    if let Ok(name) = image_name::ImageName::parse(text) {
        assert_eq!(image_name::ImageName::parse(&name.to_string()), Ok(name));
    }
}

/// Decodes a claim, with and without a repaired checksum.
fn claim(text: &str) {
    let body = text.rsplit_once("check ").map_or(text, |(body, _)| body);
    let with_checksum = format!("{body}check {:08x}\n", crc32c(body.as_bytes()));
    for bytes in [text.as_bytes(), with_checksum.as_bytes()] {
        if let Ok(marker) = pollux_arbiter::decode_marker(bytes) {
            assert_eq!(pollux_arbiter::decode_marker(&pollux_arbiter::encode_marker(&marker)), Ok(marker));
        }
        if let Ok(claim) = pollux_arbiter::decode(bytes) {
            assert_eq!(pollux_arbiter::encode(&claim), bytes);
            let _ = (claim.is_tombstone(), pollux_arbiter::first_generation(Some(&claim)));
        }
    }
}

fuzz_target!(|bytes: &[u8]| {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    claim(text);
    spec_file(text.into());
    flag(text);
    image(text);
    pollux_daemon::fuzz::webhook_url(text);
    switch(text);
});
