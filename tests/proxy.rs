//! A TCP proxy for tests that records the bytes that a client sends.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream, ToSocketAddrs};

/// Forwards the next connection to `target`, and returns the bytes that the client has sent.
pub(crate) fn record(listener: &TcpListener, target: impl ToSocketAddrs) -> Vec<u8> {
    let (mut client, _) = listener.accept().expect("accept the connection");
    let mut server = TcpStream::connect(target).expect("connect to the target");
    let mut server_reader = server.try_clone().expect("clone the server socket");
    let mut client_writer = client.try_clone().expect("clone the client socket");
    let response_thread = std::thread::spawn(move || std::io::copy(&mut server_reader, &mut client_writer));
    let mut recorded = Vec::new();
    let mut buffer = vec![0; 4096];
    while let Ok(n @ 1..) = client.read(&mut buffer) {
        recorded.extend_from_slice(&buffer[..n]);
        if server.write_all(&buffer[..n]).is_err() {
            break;
        }
    }
    let _ = server.shutdown(Shutdown::Both);
    let _ = response_thread.join();
    recorded
}
