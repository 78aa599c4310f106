//! A TCP proxy that simulates a network partition between a port and a switch.
#![allow(unreachable_pub, dead_code, reason = "the tests of two crates include this module")]

use pollux_switch::SwitchAddr;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

/// A link to a TCP switch that can be cut without notifying either end.
pub struct FaultyLink {
    pub addr: SwitchAddr,
    cut: Arc<AtomicBool>,
}

impl FaultyLink {
    pub fn new(switch: &SwitchAddr) -> Self {
        let SwitchAddr::Tcp(switch) = switch.clone() else { panic!("expected a TCP switch address") };
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let addr = SwitchAddr::Tcp(listener.local_addr().unwrap().to_string());
        let cut = Arc::new(AtomicBool::new(false));
        let is_cut = Arc::clone(&cut);
        std::thread::spawn(move || {
            for client in listener.incoming().map_while(Result::ok) {
                let upstream = TcpStream::connect(&switch).unwrap();
                for (from, to) in [(client.try_clone(), upstream.try_clone()), (Ok(upstream), Ok(client))] {
                    let (from, to, is_cut) = (from.unwrap(), to.unwrap(), Arc::clone(&is_cut));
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
fn relay(mut from: TcpStream, mut to: TcpStream, is_cut: &AtomicBool) {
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
