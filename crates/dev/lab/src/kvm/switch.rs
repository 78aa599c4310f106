//! The network of two replicas without a daemon: a switch on a thread of this process, which outlives both.

use anyhow::{Context, Result};
use pollux_gateway::{StopHandle, Switch};
use std::net::SocketAddr;
use std::path::PathBuf;

/// The switch. Dropping the value stops it.
pub struct SwitchThread {
    /// Where clients reach the guest.
    pub published: SocketAddr,
    stop: StopHandle,
}

impl SwitchThread {
    /// Listens for replicas at `socket`, and publishes `guest_port` on a free port of the loopback interface.
    pub fn start(socket: PathBuf, guest_port: u16) -> Result<Self> {
        let port = format!("127.0.0.1:0:{guest_port}").parse().map_err(anyhow::Error::msg)?;
        let switch = Switch::bind(pollux_replica::publish::switch_config(socket, &[port]))?;
        let published = *switch.bound().forwards.first().context("the switch has no published port")?;
        let stop = StopHandle::new()?;
        let thread_stop = stop.clone();
        std::thread::Builder::new().name("switch".into()).spawn(move || {
            if let Err(error) = switch.run(&thread_stop) {
                tracing::error!("the switch has failed: {error}");
            }
        })?;
        Ok(Self { published, stop })
    }
}

impl Drop for SwitchThread {
    fn drop(&mut self) {
        self.stop.stop();
    }
}
