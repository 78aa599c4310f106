//! The network of replicas that a test starts without a daemon: a switch on a thread of the test's process.

use pollux_api::spec::Port;
use pollux_gateway::{Config, StopHandle, SwitchError};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;

/// Takes the place of the host's gateway for the replicas in one directory. Dropping it stops the switch.
pub struct Switch {
    /// The host addresses of the published ports.
    pub published: Vec<SocketAddr>,
    stop_handle: StopHandle,
    thread: Option<JoinHandle<Result<(), SwitchError>>>,
}

/// The socket to which the replicas in `dir` attach an interface with `--net cluster`.
pub fn socket(dir: &Path) -> PathBuf {
    dir.join("switch.socket")
}

impl Switch {
    /// Each of `ports` is `GUEST_PORT[/udp]`, and gets a free port on loopback.
    pub fn start(dir: &Path, ports: &[impl AsRef<str>]) -> Self {
        let parse = |port: &str| format!("127.0.0.1:0:{port}").parse().expect("parse the port");
        let ports: Vec<Port> = ports.iter().map(|port| parse(port.as_ref())).collect();
        Self::start_with(dir, &ports, |_| {})
    }

    pub fn start_with(dir: &Path, ports: &[Port], configure: impl FnOnce(&mut Config)) -> Self {
        let mut config = pollux_replica::publish::switch_config(socket(dir), ports);
        configure(&mut config);
        let switch = pollux_gateway::Switch::bind(config).expect("bind the switch");
        let published = switch.bound().forwards.clone();
        let stop_handle = StopHandle::new().expect("create the stop handle");
        let thread = std::thread::spawn({
            let stop_handle = stop_handle.clone();
            move || switch.run(&stop_handle)
        });
        Self { published, stop_handle, thread: Some(thread) }
    }
}

impl Drop for Switch {
    fn drop(&mut self) {
        self.stop_handle.stop();
        let result = self.thread.take().map(JoinHandle::join);
        if !std::thread::panicking() {
            assert!(matches!(result, Some(Ok(Ok(())))), "the switch has failed: {result:?}");
        }
    }
}
