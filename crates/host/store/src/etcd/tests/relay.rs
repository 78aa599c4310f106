//! A relay in front of a member that loses what its clients ask, or what they are told.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

/// What is lost.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum Cut {
    No,
    /// No question gets there.
    Before,
    /// Questions get there, and no answer comes back.
    Behind,
}

/// It relays as long as the process lives.
pub(super) struct Relay {
    address: String,
    cut: Arc<AtomicU8>,
}

impl Relay {
    pub(super) fn start(to: String) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("bound").to_string();
        let cut = Arc::new(AtomicU8::new(Cut::No as u8));
        let state = Arc::clone(&cut);
        std::thread::spawn(move || {
            for client in listener.incoming().map_while(Result::ok) {
                let Ok(member) = TcpStream::connect(&to) else { continue };
                for (from, to, loses) in [
                    (client.try_clone(), member.try_clone(), Cut::Before),
                    (Ok(member), Ok(client), Cut::Behind),
                ] {
                    let (Ok(from), Ok(to), state) = (from, to, Arc::clone(&state)) else { continue };
                    std::thread::spawn(move || pass(from, to, &state, loses));
                }
            }
        });
        Self { address, cut }
    }

    pub(super) fn address(&self) -> String {
        self.address.clone()
    }

    pub(super) fn set(&self, cut: Cut) {
        self.cut.store(cut as u8, Ordering::SeqCst);
    }
}

/// One way, until either end closes or something is lost.
fn pass(mut from: TcpStream, mut to: TcpStream, state: &AtomicU8, loses: Cut) {
    let mut buffer = [0; 65536];
    while let Ok(n @ 1..) = from.read(&mut buffer) {
        if state.load(Ordering::SeqCst) == loses as u8 || to.write_all(&buffer[..n]).is_err() {
            break;
        }
    }
    let _ = from.shutdown(Shutdown::Both);
    let _ = to.shutdown(Shutdown::Both);
}
