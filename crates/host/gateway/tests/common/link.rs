//! A proxy that simulates a switch that has stopped responding.
#![allow(unreachable_pub, dead_code, reason = "the tests of two crates include this module")]

use std::io::{Read, Write};
use std::net::Shutdown;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// A link to a switch that can be cut without notifying either end.
pub struct FaultyLink {
    pub addr: PathBuf,
    cut: Arc<AtomicBool>,
}

impl FaultyLink {
    pub fn new(switch: &Path) -> Self {
        let addr = switch.with_extension("proxy");
        let listener = UnixListener::bind(&addr).unwrap();
        let switch = switch.to_owned();
        let cut = Arc::new(AtomicBool::new(false));
        let is_cut = Arc::clone(&cut);
        std::thread::spawn(move || {
            for client in listener.incoming().map_while(Result::ok) {
                let upstream = UnixStream::connect(&switch).unwrap();
                for (from, to) in [(client.try_clone(), upstream.try_clone()), (Ok(upstream), Ok(client))] {
                    let from = from.unwrap();
                    let to = to.unwrap();
                    let is_cut = Arc::clone(&is_cut);
                    std::thread::spawn(move || relay(from, to, &is_cut));
                }
            }
        });
        Self { addr, cut }
    }

    pub fn set_cut(&self, cut: bool) {
        self.cut.store(cut, Ordering::SeqCst);
    }
}

/// Relays one direction. After losing data to a cut, the connection stays open but relays nothing more.
fn relay(mut from: UnixStream, mut to: UnixStream, is_cut: &AtomicBool) {
    let mut buffer = [0; 4096];
    let mut lost = false;
    while let Ok(n @ 1..) = from.read(&mut buffer) {
        lost |= is_cut.load(Ordering::SeqCst);
        if !lost && to.write_all(&buffer[..n]).is_err() {
            break;
        }
    }
    if !lost {
        let _ = to.shutdown(Shutdown::Write);
    }
}
