//! The test bed: a cluster on one machine, set up with the commands that an operator uses.
//!
//! Every host has a daemon, a gateway and its own keys, so all links between hosts use TLS. Settings are the defaults,
//! apart from the one [`time_scale`]. The hosts share the loopback interface, which needs no root, or each has a
//! namespace of a [`HostNetwork`]. The test bed also does what hardware and an init system would do: it powers hosts
//! off and on, and starts their daemons and the [`Store`].

mod layout;
mod network;
mod store;
mod testbed;
mod time_scale;

pub use layout::{HostLayout, Layout};
pub use network::HostNetwork;
pub use pollux_demo::cluster::{LocalCluster, Signal};
pub use pollux_demo::processes::{free_address, wait_until};
pub use store::{Store, StoreKind};
pub use testbed::Testbed;
pub use time_scale::{TIME_SCALE_ENV, scaled_failure_timeout, time_scale, timeout_flags};
