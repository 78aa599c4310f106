//! A TCP proxy that records what a client sends.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream, ToSocketAddrs};

/// Forwards the next connection to `target`, and returns the bytes that the client has sent.
pub(crate) fn record(listener: &TcpListener, target: impl ToSocketAddrs) -> Vec<u8> {
    let (mut near, _) = listener.accept().expect("a caller");
    let mut far = TcpStream::connect(target).expect("listening");
    let (mut back_from, mut back_to) = (far.try_clone().expect("a socket"), near.try_clone().expect("a socket"));
    let back = std::thread::spawn(move || std::io::copy(&mut back_from, &mut back_to));
    let (mut said, mut buffer) = (Vec::new(), vec![0; 4096]);
    while let Ok(n @ 1..) = near.read(&mut buffer) {
        said.extend_from_slice(&buffer[..n]);
        if far.write_all(&buffer[..n]).is_err() {
            break;
        }
    }
    let _ = far.shutdown(Shutdown::Both);
    let _ = back.join();
    said
}
