//! Clients for the guest's services. Each owns one connection and makes one request per call.

use anyhow::{Result, ensure};
use pollux_demo::redis::Connection;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

/// Timeout for a response.
pub const TIMEOUT: Duration = Duration::from_secs(300);

pub type Client = Box<dyn FnMut() -> Result<()> + Send>;
pub type Stream = BufReader<TcpStream>;

pub fn connect(address: SocketAddr) -> Result<Stream> {
    let stream = TcpStream::connect(address)?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    stream.set_write_timeout(Some(TIMEOUT))?;
    Ok(BufReader::new(stream))
}

pub fn read_line(stream: &mut Stream) -> Result<String> {
    let mut line = String::new();
    ensure!(stream.read_line(&mut line)? > 0, "the connection was closed");
    Ok(line.trim_end().into())
}

/// Returns a client that sets one of 10,000 keys per call.
pub fn redis(address: SocketAddr) -> Result<Client> {
    redis_pipelined(address, 1)
}

/// Returns a client that sends `depth` SET requests before it reads their responses.
pub fn redis_pipelined(address: SocketAddr, depth: usize) -> Result<Client> {
    let mut connection = Connection::open(address, TIMEOUT)?;
    let mut key = 0;
    Ok(Box::new(move || {
        for _ in 0..depth {
            key = (key + 7919) % 10_000;
            connection.queue(&["SET", &key.to_string(), "sixteen bytes..."]);
        }
        (0..depth).try_for_each(|_| connection.receive().map(drop))
    }))
}

/// Returns a client that fetches a 16 KiB file.
pub fn http(address: SocketAddr) -> Result<Client> {
    let mut stream = connect(address)?;
    let mut body = vec![0; 16 << 10];
    Ok(Box::new(move || {
        stream.get_mut().write_all(b"GET /page HTTP/1.1\r\nHost: guest\r\n\r\n")?;
        let status = read_line(&mut stream)?;
        ensure!(status.ends_with("200 OK"), "unexpected HTTP status {status:?}");
        while !read_line(&mut stream)?.is_empty() {}
        Ok(stream.read_exact(&mut body)?)
    }))
}

/// Returns a PostgreSQL client that runs one transaction of `papers/guest/orders.sql` per call.
pub fn postgres(address: SocketAddr) -> Result<Client> {
    let mut connection = crate::postgres::Connection::open(connect(address)?.into_inner())?;
    Ok(Box::new(move || connection.query("select business()").map(drop)))
}

/// Returns a client that writes one key through etcd's JSON gateway per call.
pub fn etcd(address: SocketAddr) -> Result<Client> {
    const BODY: &str = r#"{"key": "aw==", "value": "c2l4dGVlbiBieXRlcy4uLg=="}"#;
    let request = format!("POST /v3/kv/put HTTP/1.1\r\nHost: guest\r\nContent-Length: {}\r\n\r\n{BODY}", BODY.len());
    let mut stream = connect(address)?;
    Ok(Box::new(move || {
        stream.get_mut().write_all(request.as_bytes())?;
        let mut line = read_line(&mut stream)?;
        ensure!(line.ends_with("200 OK"), "unexpected HTTP status {line:?}");
        let mut len = 0;
        while !line.is_empty() {
            line = read_line(&mut stream)?;
            len = line.strip_prefix("Content-Length: ").map_or(Ok(len), str::parse)?;
        }
        Ok(stream.read_exact(&mut vec![0; len])?)
    }))
}

/// Returns a client that sets the data of ZooKeeper's root per call. Source: `zookeeper.jute`.
pub fn zookeeper(address: SocketAddr) -> Result<Client> {
    const SESSION_TIMEOUT_MS: u32 = 30_000;
    const SET_DATA: u32 = 5;
    const ANY_VERSION: i32 = -1;
    let with_len = |bytes: &[u8]| [&(bytes.len() as u32).to_be_bytes(), bytes].concat();
    let mut stream = connect(address)?;
    // A server that is still starting ignores a connection.
    stream.get_ref().set_read_timeout(Some(Duration::from_secs(10)))?;
    let mut exchange = move |request: &[u8]| -> Result<Vec<u8>> {
        stream.get_mut().write_all(&with_len(request))?;
        let mut len = [0; 4];
        stream.read_exact(&mut len)?;
        let mut response = vec![0; u32::from_be_bytes(len) as usize];
        stream.read_exact(&mut response)?;
        Ok(response)
    };
    exchange(&[&[0; 12][..], &SESSION_TIMEOUT_MS.to_be_bytes(), &[0; 8], &with_len(&[0; 16])].concat())?;
    let header = [1, SET_DATA].map(u32::to_be_bytes).concat();
    let request = [header, with_len(b"/"), with_len(b"sixteen bytes..."), ANY_VERSION.to_be_bytes().into()].concat();
    Ok(Box::new(move || {
        // The error code follows the numbers of the request and of the transaction.
        ensure!(exchange(&request)?.get(12..16) == Some(&[0; 4]), "ZooKeeper has refused the write");
        Ok(())
    }))
}
