//! The devices of a workload: disks, network interfaces, published ports and the console.
//!
//! Each `FromStr` implementation parses the syntax of the corresponding command-line flag.

use crate::units::serde_as_text;
use serde::{Deserialize, Serialize};
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::str::FromStr;

/// A raw disk image. Flag: `PATH[,mode=replicated|shared][,readonly][,serial=TEXT]`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub struct Disk {
    /// The raw image.
    #[schema(value_type = String)]
    pub path: PathBuf,
    /// Where the replicas keep the disk.
    #[serde(default)]
    pub mode: DiskMode,
    /// Fails the guest's writes.
    #[serde(default)]
    pub readonly: bool,
    /// The serial number that the guest reads: at most 20 ASCII characters. The default is `polluxN`.
    pub serial: Option<String>,
}

/// Where the replicas keep a disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum DiskMode {
    /// Each host has its own image.
    #[default]
    Replicated,
    /// All hosts reach one image under the same path.
    Shared,
}

impl FromStr for Disk {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = || "expected PATH[,mode=replicated|shared][,readonly][,serial=TEXT]".to_owned();
        let mut parts = text.split(',');
        let path = parts.next().filter(|path| !path.is_empty()).ok_or_else(invalid)?;
        let mut disk = Self { path: path.into(), ..Self::default() };
        for part in parts {
            match part.split_once('=').unwrap_or((part, "")) {
                ("mode", "replicated") => disk.mode = DiskMode::Replicated,
                ("mode", "shared") => disk.mode = DiskMode::Shared,
                ("readonly", "") => disk.readonly = true,
                ("serial", serial) => disk.serial = Some(serial.into()),
                _ => return Err(format!("unknown disk option {part:?}: {}", invalid())),
            }
        }
        Ok(disk)
    }
}

/// A network interface. Flag: `cluster`, `tap=NAME` or `none`, then `[,mac=MAC][,ip=IP/PREFIX]`.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields, rename_all = "kebab-case", default)]
pub struct Net {
    /// Attaches to the cluster network. Under a daemon, a workload without `net` gets such an interface.
    pub cluster: bool,
    /// The name of a TAP or macvtap device, which each host must have.
    pub tap: Option<String>,
    /// The MAC address. The default is derived from the workload's name.
    pub mac: Option<Mac>,
    /// `IP/PREFIX`, which the guest gets by DHCP from its replica. Without `cluster` or `tap` it is a floating
    /// address, for which the daemon creates a device on each host; in the foreground, `ports` lead to it.
    pub ip: Option<InterfaceAddress>,
    /// With `ip`: the default route.
    #[schema(value_type = Option<String>)]
    pub gateway: Option<Ipv4Addr>,
    /// With `ip`: at most three DNS servers.
    #[schema(value_type = Vec<String>)]
    pub dns: Vec<Ipv4Addr>,
}

impl Net {
    /// Whether the daemon provides the device for this interface's address.
    #[must_use]
    pub fn is_floating(&self) -> bool {
        self.ip.is_some() && !self.cluster && self.tap.is_none()
    }

    /// Returns the MAC address of interface `index` of `workload`. The default is a locally administered address
    /// derived from these two arguments.
    #[must_use]
    pub fn mac(&self, workload: &str, index: usize) -> [u8; 6] {
        // FNV-1a.
        let fnv_step = |hash: u64, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
        let [a, b, c, ..] = workload.bytes().fold(0xcbf2_9ce4_8422_2325, fnv_step).to_le_bytes();
        self.mac.map_or([0x52, 0x54, 0, a, b, c.wrapping_add(index as u8)], |mac| mac.0)
    }
}

impl FromStr for Net {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut net = Self::default();
        for part in text.split(',') {
            match part.split_once('=').unwrap_or((part, "")) {
                ("tap", name) if !name.is_empty() => net.tap = Some(name.into()),
                ("mac", mac) => net.mac = Some(mac.parse()?),
                ("ip", address) => net.ip = Some(address.parse()?),
                ("cluster", "") => net.cluster = true,
                ("none", "") => {}
                _ => {
                    return Err(format!(
                        "unknown network option {part:?}: expected cluster, tap=NAME, none, mac=MAC \
                         or ip=IP/PREFIX"
                    ));
                }
            }
        }
        Ok(net)
    }
}

/// A host's IPv4 address with the length of its network part, 8 to 30 bits, written as `10.1.0.50/24`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct InterfaceAddress {
    pub ip: Ipv4Addr,
    pub prefix: u8,
}

impl InterfaceAddress {
    fn host_mask(self) -> u32 {
        u32::MAX.checked_shr(self.prefix.into()).unwrap_or(0)
    }

    /// Whether `ip` is in the same network, and is neither its first nor its broadcast address.
    #[must_use]
    pub fn has_host(self, ip: Ipv4Addr) -> bool {
        let bits = ip.to_bits();
        let mask = self.host_mask();
        bits | mask == self.ip.to_bits() | mask && ![0, mask].contains(&(bits & mask))
    }
}

impl FromStr for InterfaceAddress {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parsed = text
            .split_once('/')
            .and_then(|(ip, prefix)| Some(Self { ip: ip.parse().ok()?, prefix: prefix.parse().ok()? }));
        let is_valid = |address: &Self| {
            (8..=30).contains(&address.prefix)
                && address.has_host(address.ip)
                && matches!(address.ip.octets()[0], 1..=126 | 128..=223)
        };
        parsed.filter(is_valid).ok_or_else(|| {
            format!(
                "invalid address {text:?}: expected a host's IP/PREFIX, with a prefix of 8 to 30, such as 10.1.0.50/24"
            )
        })
    }
}

impl fmt::Display for InterfaceAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.ip, self.prefix)
    }
}

/// A unicast Ethernet address, written as six hexadecimal bytes with colons.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Mac(pub [u8; 6]);

impl FromStr for Mac {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let byte = |part: &str| {
            let is_hex = matches!(part.len(), 1 | 2) && part.bytes().all(|digit| digit.is_ascii_hexdigit());
            if is_hex { u8::from_str_radix(part, 16).ok() } else { None }
        };
        let bytes: Option<Vec<u8>> = text.split(':').map(byte).collect();
        match bytes.and_then(|bytes| <[u8; 6]>::try_from(bytes).ok()) {
            Some(mac) if mac[0] & 1 == 0 => Ok(Self(mac)),
            Some(_) => Err(format!("MAC address {text} is multicast: the first byte must be even")),
            None => Err(format!("invalid MAC address {text:?}: expected six hexadecimal bytes with colons")),
        }
    }
}

impl fmt::Display for Mac {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.map(|byte| format!("{byte:02x}")).join(":"))
    }
}

/// A published port, written as in Docker: `[[HOST_IP:]HOST_PORT:]GUEST_PORT[/tcp|/udp|/proxy-v1|/proxy-v2]`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Port {
    /// Where the host listens. The default is all IPv4 addresses; with port 0, a free port is chosen.
    pub host: SocketAddr,
    pub guest_port: u16,
    pub protocol: Protocol,
}

/// The transport protocol of a published port.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Protocol {
    Tcp,
    Udp,
    /// TCP; each connection starts with a PROXY protocol header that has the client's address.
    ProxyV1,
    ProxyV2,
}

impl Port {
    /// Whether both need the same port of a host.
    #[must_use]
    pub fn conflicts_with(&self, other: &Self) -> bool {
        let a = self.host;
        let b = other.host;
        (self.protocol == Protocol::Udp) == (other.protocol == Protocol::Udp)
            && a.port() == b.port()
            && a.port() != 0
            && (a.ip() == b.ip() || a.ip().is_unspecified() || b.ip().is_unspecified())
    }

    fn parse(text: &str) -> Option<Self> {
        let (text, protocol) = match text.rsplit_once('/').unwrap_or((text, "tcp")) {
            (text, "tcp") => (text, Protocol::Tcp),
            (text, "udp") => (text, Protocol::Udp),
            (text, "proxy-v1") => (text, Protocol::ProxyV1),
            (text, "proxy-v2") => (text, Protocol::ProxyV2),
            _ => return None,
        };
        let (host, guest_port) = text.rsplit_once(':').unwrap_or(("0", text));
        let (ip, port) = host.rsplit_once(':').unwrap_or(("0.0.0.0", host));
        let ip: IpAddr = ip.trim_start_matches('[').trim_end_matches(']').parse().ok()?;
        let guest_port = guest_port.parse().ok().filter(|port| *port != 0)?;
        Some(Self { host: SocketAddr::new(ip, port.parse().ok()?), guest_port, protocol })
    }
}

impl FromStr for Port {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Self::parse(text).ok_or_else(|| {
            format!("invalid port {text:?}: expected [IP:]HOST_PORT:GUEST_PORT[/udp], such as 127.0.0.1:8080:80")
        })
    }
}

impl fmt::Display for Port {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let protocol = match self.protocol {
            Protocol::Tcp => "",
            Protocol::Udp => "/udp",
            Protocol::ProxyV1 => "/proxy-v1",
            Protocol::ProxyV2 => "/proxy-v2",
        };
        write!(f, "{}:{}{protocol}", self.host, self.guest_port)
    }
}

/// Where the guest's console is connected. `pollux logs` works with each of them.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Console {
    /// `stdio`: the standard input and output of `pollux run`.
    Stdio,
    /// `attach`: `pollux console` attaches to it.
    Attach,
    /// `socket=PATH`: also a Unix socket that carries the raw bytes.
    Socket(PathBuf),
    /// `file=PATH`: output goes to a file, and there is no input.
    File(PathBuf),
    /// `none`: there is no input.
    None,
}

impl FromStr for Console {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        Ok(match (text, text.split_once('=').filter(|(_, path)| !path.is_empty())) {
            ("stdio", _) => Self::Stdio,
            ("attach", _) => Self::Attach,
            ("none", _) => Self::None,
            (_, Some(("socket", path))) => Self::Socket(path.into()),
            (_, Some(("file", path))) => Self::File(path.into()),
            _ => {
                return Err(format!(
                    "invalid console {text:?}: expected stdio, attach, none, socket=PATH or file=PATH"
                ));
            }
        })
    }
}

impl fmt::Display for Console {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Stdio => f.write_str("stdio"),
            Self::Attach => f.write_str("attach"),
            Self::Socket(path) => write!(f, "socket={}", path.display()),
            Self::File(path) => write!(f, "file={}", path.display()),
            Self::None => f.write_str("none"),
        }
    }
}

serde_as_text!(InterfaceAddress, Mac, Port, Console);
