//! A NIC on a TAP or macvtap device: opens it, checks the path to the clients, and makes this host attract the address.
//!
//! Invariant: a backup's host attracts no traffic. Its macvtap device is down, it has no route, and the hook has not run.
//! The first frame that passes the fence activates them, and only a replica that has won its claim sends one.

use super::device_control::{DeviceGrant, Operation};
use super::netlink::Link;
use super::uplink::{self, Uplink, UplinkMode};
use super::{Attachment, Connection, hook, lock};
use crate::sys::tap;
use pollux_gateway::MAX_FRAME_BYTES;
use pollux_gateway::offload::{self, TcpLayout};
use pollux_types::Frames;
use serde::{Deserialize, Serialize};
use std::fs::File;
use std::io::{self, IoSlice, Read, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::Thread;
use std::time::{Duration, Instant};

/// Interval between checks of the devices.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The most input from the device in one iteration of the replication loop.
const MAX_FRAMES_PER_POLL: usize = 256;
const MAX_BYTES_PER_POLL: usize = 512 * 1024;
/// Flags and segmentation types in the header of a frame.
const NEEDS_CHECKSUM: u8 = 1;
const DATA_VALID: u8 = 2;
const GSO_TCPV4: u8 = 1;
const GSO_TCPV6: u8 = 4;
const ETHERTYPE_RARP: [u8; 2] = [0x80, 0x35];

/// A TAP or macvtap device, and the host's settings for floating addresses.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct TapConfig {
    pub name: String,
    /// `None` if the operator has set the device up.
    pub uplink: Option<Uplink>,
    /// The program to run when this replica has become the primary.
    pub hook: Option<PathBuf>,
}

#[derive(Debug)]
struct Tap {
    grant: DeviceGrant,
    has_offloads: bool,
    is_active: AtomicBool,
    /// Whether the guest has announced itself since the port's thread, `monitor`, has last repeated that.
    is_announcement_due: AtomicBool,
    monitor: OnceLock<Thread>,
}

/// What earlier checks have seen.
#[derive(Debug, Default)]
struct History {
    /// The device's index. A removed macvtap device reports no error to its reader.
    index: Option<u32>,
    had_bridge: bool,
    bridge_port: Option<u32>,
}

impl Tap {
    /// Makes the host pass the address's traffic to the device. Idempotent.
    fn attract(&self, link: &Link) -> Result<(), String> {
        let is_needed = match self.grant.mode() {
            Some(UplinkMode::Interface) => !link.is_up,
            Some(UplinkMode::Routed) => link.is_up,
            Some(UplinkMode::Bridge) | None => false,
        };
        if is_needed {
            self.grant
                .request(Operation::Attract)
                .map_err(|error| format!("cannot activate {}: {error}", link.name))?;
        }
        Ok(())
    }

    /// Returns why the guest cannot reach its clients, or could not after a takeover.
    fn check(self: &Arc<Self>, history: &mut History, connection: &Connection) -> Result<(), String> {
        let name = &self.grant.config.name;
        let link = uplink::find(&self.grant.config.name)?;
        if history.index.is_some_and(|index| index != link.index) || connection.is_detached.load(Ordering::SeqCst) {
            let device = Device::open(self).map_err(|error| format!("cannot open {name}: {error}"))?;
            connection.offer(Attachment::Tap(device));
        }
        history.index = Some(link.index);
        if self.is_active.load(Ordering::Relaxed) {
            self.attract(&link)?;
        }
        if !link.is_up && self.grant.mode() != Some(UplinkMode::Interface) {
            return Err(format!("{name} is down"));
        }
        history.had_bridge |= link.master.is_some();
        match (&self.grant.config.uplink, link.master) {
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
        if let Err(cause) = uplink::find(&self.grant.config.name).and_then(|link| self.attract(&link)) {
            connection.set_fault(Some(cause));
        }
        let Some(hook) = self.grant.config.hook.clone() else { return };
        let grant = self.grant.clone();
        let shared = connection.clone();
        let thread = std::thread::Builder::new().name("hook".into());
        if let Err(error) = thread.spawn(move || hook::run_until_success(&hook, &grant, &shared)) {
            *lock(&connection.hook_error) = Some(format!("cannot run the address hook: {error}"));
        }
    }
}

/// An open device. Each frame is preceded by a `struct virtio_net_hdr` (virtio 1.2, 5.1.6).
#[derive(Debug)]
pub(super) struct Device {
    tap: Arc<Tap>,
    file: File,
    buffer: Vec<u8>,
}

/// Returns the header that makes the kernel divide the TCP segment in `frame` and compute the checksums.
fn segmentation_header(frame: &[u8], segment_bytes: u16) -> Option<[u8; tap::HEADER_BYTES]> {
    let layout = TcpLayout::of(frame)?;
    let mut header = [0; tap::HEADER_BYTES];
    header[..2].copy_from_slice(&[NEEDS_CHECKSUM, if layout.is_ipv6 { GSO_TCPV6 } else { GSO_TCPV4 }]);
    let fields = [layout.payload, segment_bytes.into(), layout.header, offload::TCP_CHECKSUM_OFFSET];
    for (bytes, field) in header[2..].chunks_mut(2).zip(fields) {
        bytes.copy_from_slice(&u16::try_from(field).ok()?.to_ne_bytes());
    }
    Some(header)
}

impl Device {
    fn open(tap: &Arc<Tap>) -> io::Result<Self> {
        let file = tap.grant.request(Operation::Open { has_offloads: tap.has_offloads })?;
        // The kernel drops a descriptor for which this process has no room.
        let file = file.ok_or(rustix::io::Errno::MFILE)?;
        // One more byte reveals a frame that is too long.
        Ok(Self { tap: tap.clone(), file, buffer: vec![0; tap::HEADER_BYTES + MAX_FRAME_BYTES + 1] })
    }

    /// Sends a frame that has passed the fence. Returns false if it was dropped.
    pub(super) fn send(&self, frame: &[u8], segment_bytes: Option<u16>, connection: &Arc<Connection>) -> bool {
        if !self.tap.is_active.swap(true, Ordering::Relaxed) {
            self.tap.activate(connection);
        }
        if frame.get(12..14) == Some(&ETHERTYPE_RARP) {
            self.tap.is_announcement_due.store(true, Ordering::Relaxed);
            if let Some(monitor) = self.tap.monitor.get() {
                monitor.unpark();
            }
        }
        let header = segment_bytes.map_or(Some([0; tap::HEADER_BYTES]), |bytes| segmentation_header(frame, bytes));
        header.is_some_and(|header| (&self.file).write_vectored(&[IoSlice::new(&header), IoSlice::new(frame)]).is_ok())
    }

    /// Appends received frames to `frames`. Returns the number of dropped frames, or why the device has failed.
    pub(super) fn receive(&mut self, frames: &mut Frames) -> Result<u64, String> {
        let mut dropped = 0;
        let mut bytes = 0;
        for _ in 0..MAX_FRAMES_PER_POLL {
            let (flags, frame) = match self.file.read(&mut self.buffer) {
                Ok(length @ tap::HEADER_BYTES..) => {
                    (self.buffer[0], &self.buffer[tap::HEADER_BYTES..length.min(self.buffer.len())])
                }
                Err(error) if matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::Interrupted) => break,
                // The kernel has dropped a frame that the header cannot describe.
                Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
                    dropped += 1;
                    continue;
                }
                _ => return Err(format!("{} was removed", self.tap.grant.config.name)),
            };
            // A frame that still needs its checksum comes from this host, or from segments that the kernel has verified.
            let is_verified = flags & (NEEDS_CHECKSUM | DATA_VALID) != 0;
            if frame.len() <= MAX_FRAME_BYTES
                && (!self.tap.has_offloads || is_verified || offload::has_valid_checksum(frame))
            {
                frames.push(frame, None);
            } else {
                dropped += 1;
            }
            bytes += frame.len();
            if bytes >= MAX_BYTES_PER_POLL {
                break;
            }
        }
        Ok(dropped)
    }
}

impl AsFd for Device {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}

/// The state of the port's thread, which does what may block: it checks the devices, and announces on the uplink.
pub(super) struct Monitor {
    tap: Arc<Tap>,
    history: History,
    connection: Arc<Connection>,
}

impl Monitor {
    pub(super) fn open(grant: DeviceGrant, has_offloads: bool, connection: Arc<Connection>) -> io::Result<Self> {
        let tap = Arc::new(Tap {
            grant,
            has_offloads,
            is_active: Default::default(),
            is_announcement_due: Default::default(),
            monitor: Default::default(),
        });
        connection.offer(Attachment::Tap(Device::open(&tap)?));
        let mut history = History::default();
        connection.set_fault(tap.check(&mut history, &connection).err());
        Ok(Self { tap, history, connection })
    }

    /// Runs until the port is dropped.
    pub(super) fn run(mut self) {
        self.tap.monitor.get_or_init(std::thread::current);
        let mut check_at = Instant::now() + CHECK_INTERVAL;
        while !self.connection.closed.load(Ordering::SeqCst) {
            if self.tap.is_announcement_due.swap(false, Ordering::Relaxed)
                && self.connection.fence.is_open()
                && self.tap.grant.mode() == Some(UplinkMode::Routed)
                && let Err(error) = self.tap.grant.request(Operation::Announce)
            {
                tracing::debug!(%error, "cannot announce the address on the uplink");
            }
            if Instant::now() >= check_at {
                self.connection.set_fault(self.tap.check(&mut self.history, &self.connection).err());
                check_at = Instant::now() + CHECK_INTERVAL;
            }
            std::thread::park_timeout(check_at.saturating_duration_since(Instant::now()));
        }
    }
}
