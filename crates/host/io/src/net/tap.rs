//! A NIC on a TAP or macvtap device: opens it, checks the path to the clients, and makes this host attract the address.
//!
//! Invariant: a backup's host attracts no traffic. Its macvtap device is down, it has no route, and the hook has not run.
//! The first frame that passes the fence activates them, and only a replica that has won its claim sends one.

use super::netlink::Link;
use super::uplink::{self, Uplink, UplinkMode};
use super::{Connection, gratuitous_arp, hook, lock};
use crate::sys::tap;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use std::fs::File;
use std::io::{self, Read, Write};
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// Interval between checks of the devices.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum size of a frame read from the device.
const MAX_FRAME_BYTES: usize = 65_536;
const ETHERTYPE_RARP: [u8; 2] = [0x80, 0x35];

/// A TAP or macvtap device, and the host's settings for floating addresses.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TapConfig {
    pub name: String,
    /// `None` if the operator has set the device up.
    pub uplink: Option<Uplink>,
    /// The program to run when this replica has become the primary.
    pub hook: Option<PathBuf>,
}

#[derive(Debug)]
pub(super) struct Tap {
    config: TapConfig,
    address: Option<Ipv4Addr>,
    /// `None` from the removal of the device until it exists again.
    file: Mutex<Option<Arc<File>>>,
    is_active: AtomicBool,
}

/// What earlier checks have seen.
#[derive(Debug, Default)]
pub(super) struct History {
    /// The device's index. A removed macvtap device reports no error to its reader.
    index: Option<u32>,
    had_bridge: bool,
    bridge_port: Option<u32>,
}

fn open_device(name: &str) -> io::Result<File> {
    // Opening a TAP device that does not exist would create one that leads nowhere.
    let link = Link::by_name(name)?;
    if link.kind == "macvtap" { tap::open_macvtap(name, link.index) } else { tap::open(name) }
}

impl Tap {
    pub(super) fn open(config: TapConfig, address: Option<Ipv4Addr>) -> io::Result<Self> {
        let file = Mutex::new(Some(Arc::new(open_device(&config.name)?)));
        Ok(Self { config, address, file, is_active: AtomicBool::new(false) })
    }

    fn mode(&self) -> Option<UplinkMode> {
        self.config.uplink.as_ref().map(|uplink| uplink.mode)
    }

    /// Makes the host pass the address's traffic to the device. Idempotent.
    fn attract(&self, link: &Link) -> Result<(), String> {
        match (self.mode(), self.address) {
            (Some(UplinkMode::Interface), _) if !link.is_up => link.set_up(),
            (Some(UplinkMode::Routed), Some(address)) if link.is_up => link.replace_route(address),
            _ => Ok(()),
        }
        .map_err(|error| format!("cannot activate {}: {error}", link.name))
    }

    /// Returns why the guest cannot reach its clients, or could not after a takeover.
    pub(super) fn check(&self, history: &mut History) -> Result<(), String> {
        let (name, link) = (&self.config.name, uplink::find(&self.config.name)?);
        if history.index.is_some_and(|index| index != link.index) || lock(&self.file).is_none() {
            let file = open_device(name).map_err(|error| format!("cannot open {name}: {error}"))?;
            *lock(&self.file) = Some(Arc::new(file));
        }
        history.index = Some(link.index);
        if self.is_active.load(Ordering::Relaxed) {
            self.attract(&link)?;
        }
        if !link.is_up && self.mode() != Some(UplinkMode::Interface) {
            return Err(format!("{name} is down"));
        }
        history.had_bridge |= link.master.is_some();
        match (&self.config.uplink, link.master) {
            (Some(uplink), master) => match uplink.check(&mut history.bridge_port)? {
                bridge if uplink.mode == UplinkMode::Bridge && master != Some(bridge.index) => {
                    Err(format!("{name} is not a port of the bridge {}", bridge.name))
                }
                _ => Ok(()),
            },
            (None, Some(master)) => {
                let bridge =
                    Link::by_index(master).map_err(|error| format!("cannot find the bridge of {name}: {error}"))?;
                uplink::check_bridge(&bridge, &mut history.bridge_port, false)
            }
            (None, None) if history.had_bridge => Err(format!("{name} has left its bridge")),
            (None, None) if link.kind == "macvtap" => uplink::check_carrier(&link),
            (None, None) => Ok(()),
        }
    }

    fn activate(&self, connection: &Arc<Connection>) {
        if let Err(cause) = uplink::find(&self.config.name).and_then(|link| self.attract(&link)) {
            connection.set_fault(Some(cause));
        }
        let (Some(hook), Some(uplink), Some(address)) = (&self.config.hook, &self.config.uplink, self.address) else {
            return;
        };
        let (mut command, shared) = (Command::new(hook), connection.clone());
        command.env("POLLUX_ADDRESS", address.to_string());
        command.env("POLLUX_DEVICE", &self.config.name).env("POLLUX_UPLINK", &uplink.device);
        let thread = std::thread::Builder::new().name("hook".into());
        if let Err(error) = thread.spawn(move || hook::run_until_success(command, &shared)) {
            *lock(&connection.hook_error) = Some(format!("cannot run the address hook: {error}"));
        }
    }

    /// In routed mode, the guest's announcement ends at this host, which repeats it with its own MAC address.
    fn announce_on_uplink(&self) -> io::Result<()> {
        let (Some(Uplink { mode: UplinkMode::Routed, device }), Some(address)) = (&self.config.uplink, self.address)
        else {
            return Ok(());
        };
        let link = Link::by_name(device)?;
        tap::send_on_device(link.index, &gratuitous_arp(link.mac, address))
    }

    /// Sends frames that have passed the fence.
    pub(super) fn send(&self, frames: &[Vec<u8>], connection: &Arc<Connection>) {
        if !self.is_active.swap(true, Ordering::Relaxed) {
            self.activate(connection);
        }
        let file = lock(&self.file).clone();
        for frame in frames {
            if file.as_deref().is_none_or(|mut file| file.write_all(frame).is_err()) {
                connection.count_dropped(1);
            }
            if frame.get(12..14) == Some(&ETHERTYPE_RARP)
                && let Err(error) = self.announce_on_uplink()
            {
                tracing::debug!(%error, "cannot announce the address on the uplink");
            }
        }
    }

    /// Receives frames and checks the devices, until the port or the inbox is closed.
    pub(super) fn receive(&self, mut history: History, connection: &Connection, deliver: impl Fn(Vec<u8>) -> bool) {
        let (mut buffer, mut check_at) = (vec![0; MAX_FRAME_BYTES], Instant::now() + CHECK_INTERVAL);
        let timeout = Timespec { tv_sec: 0, tv_nsec: CHECK_INTERVAL.subsec_nanos().into() };
        while !connection.closed.load(Ordering::SeqCst) {
            if Instant::now() >= check_at {
                connection.set_fault(self.check(&mut history).err());
                check_at = Instant::now() + CHECK_INTERVAL;
            }
            let Some(file) = lock(&self.file).clone() else {
                std::thread::sleep(CHECK_INTERVAL);
                continue;
            };
            if poll(&mut [PollFd::new(&*file, PollFlags::IN)], Some(&timeout)) != Ok(1) {
                continue;
            }
            match (&*file).read(&mut buffer) {
                Ok(length @ 1..) if deliver(buffer[..length].to_vec()) => {}
                Ok(1..) => return,
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                _ => {
                    *lock(&self.file) = None;
                    connection.set_fault(Some(format!("{} was removed", self.config.name)));
                }
            }
        }
    }
}
