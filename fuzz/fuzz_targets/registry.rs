//! Fuzzes a pull from a hostile registry: its challenges, tokens, redirects, errors, manifests and blobs.
//!
//! The input is the HTTP responses to the successive requests, with a line `--` between them. They come from a proxy on
//! loopback, so no redirect leaves this host. The hostile registry is a mirror, because a request to a mirror is not
//! repeated after a pause.
//!
//! Invariants: no panic; the login goes to no host that only a redirect has named; every stored blob has its digest.
#![no_main]

use pollux_registry::{ImageName, ImageStore, RegistrySettings};
use sha2::{Digest, Sha256};
use std::collections::VecDeque;
use std::io::{self, BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::{LazyLock, Mutex};

const SEPARATOR: &[u8] = b"\n--\n";
const NOT_FOUND: &[u8] = b"HTTP/1.1 404 Not Found\r\n\r\n";
/// `user:password` in Base64.
const LOGIN: &str = "dXNlcjpwYXNzd29yZA==";
/// The variable that [`restart_with_proxy`] sets.
const RESTARTED: &str = "POLLUX_FUZZ_RESTARTED";

static CLIENT: LazyLock<Client> = LazyLock::new(Client::start);
static SCRIPT: Mutex<Script> = Mutex::new(Script { responses: VecDeque::new(), challenges: String::new() });

struct Client {
    name: ImageName,
    settings: RegistrySettings,
}

struct Script {
    /// Those that were not sent yet.
    responses: VecDeque<Vec<u8>>,
    /// The responses with status 401 that the mirror itself has sent. They may name a token service.
    challenges: String,
}

/// Reads the lines of a request up to the empty one.
fn read_head(reader: &mut impl BufRead) -> io::Result<String> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if reader.read_line(&mut head)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(head)
}

/// Opens a tunnel (RFC 9110, section 9.3.6), and responds to the first request in it.
fn serve(mut stream: &TcpStream) -> io::Result<()> {
    let mut reader = BufReader::new(stream);
    let connect = read_head(&mut reader)?;
    let authority = connect.split(' ').nth(1).unwrap_or_default();
    if authority.ends_with(":443") {
        return stream.write_all(b"HTTP/1.1 502 Bad Gateway\r\n\r\n");
    }
    stream.write_all(b"HTTP/1.1 200 OK\r\n\r\n")?;
    if !reader.fill_buf()?.starts_with(b"GET ") {
        return Ok(());
    }
    let request = read_head(&mut reader)?;
    if authority == "origin.invalid:80" {
        return stream.write_all(NOT_FOUND);
    }
    let mut script = SCRIPT.lock().unwrap();
    let is_mirror = authority == "mirror.invalid:80";
    if request.contains(LOGIN) && !is_mirror {
        let host = authority.rsplit_once(':').map_or(authority, |(host, _)| host);
        assert!(script.challenges.contains(host), "{authority} has got the login");
    }
    let response = script.responses.pop_front().unwrap_or(NOT_FOUND.into());
    let text = String::from_utf8_lossy(&response);
    if is_mirror && text.contains("401") {
        // A quoted string may escape any character.
        script.challenges += &text.replace('\\', "");
    }
    stream.write_all(&response)
}

/// Executes this program again with the client's environment, and with the proxy's socket as its standard input. A
/// process cannot change its own environment in safe code.
fn restart_with_proxy() -> ! {
    let proxy = TcpListener::bind("127.0.0.1:0").unwrap();
    let error = Command::new(std::env::current_exe().unwrap())
        .args(std::env::args_os().skip(1))
        .env(RESTARTED, "1")
        .env("ALL_PROXY", format!("http://{}", proxy.local_addr().unwrap()))
        .env_remove("NO_PROXY")
        .env_remove("no_proxy")
        .env("POLLUX_REGISTRY_MIRRORS", "origin.invalid=mirror.invalid")
        .env("POLLUX_INSECURE_REGISTRIES", "origin.invalid,mirror.invalid")
        // Each pull would parse the host's certificates.
        .env("SSL_CERT_FILE", "/dev/null")
        .env_remove("SSL_CERT_DIR")
        .stdin(OwnedFd::from(proxy))
        .exec();
    panic!("cannot restart the fuzzer: {error}");
}

impl Client {
    fn start() -> Self {
        if std::env::var_os(RESTARTED).is_none() {
            restart_with_proxy();
        }
        let proxy = TcpListener::from(io::stdin().as_fd().try_clone_to_owned().unwrap());
        let directory = pollux_fuzz::temp_dir("registry");
        std::fs::create_dir_all(&directory).unwrap();
        let login_file = directory.join("config.json");
        let logins = serde_json::json!({ "auths": { "mirror.invalid": { "auth": LOGIN } } });
        std::fs::write(&login_file, logins.to_string()).unwrap();
        let mut settings = RegistrySettings::from_env().unwrap();
        settings.login_file = Some(login_file);
        std::thread::spawn(move || {
            for stream in proxy.incoming() {
                // The client may close a connection at any point.
                let _ = serve(&stream.unwrap());
            }
        });
        Self { name: "origin.invalid/image".parse().unwrap(), settings }
    }
}

/// Returns whether the pull succeeds.
fn pull(bytes: &[u8]) -> bool {
    let Client { name, settings } = &*CLIENT;
    let responses = pollux_fuzz::split(bytes, SEPARATOR).into_iter().map(Vec::from).collect();
    *SCRIPT.lock().unwrap() = Script { responses, challenges: String::new() };
    let cache = pollux_fuzz::temp_dir("registry").join("cache");
    let result = ImageStore::open(&cache).unwrap().pull(name, settings, &mut ());
    for entry in cache.join("containers/blobs/sha256").read_dir().unwrap() {
        let path = entry.unwrap().path();
        if path.extension().is_none() {
            let digest = format!("{:x}", Sha256::digest(std::fs::read(&path).unwrap()));
            assert!(path.ends_with(digest), "{} has another digest", path.display());
        }
    }
    std::fs::remove_dir_all(cache).unwrap();
    result.is_ok()
}

libfuzzer_sys::fuzz_target!(init: pollux_fuzz::check_seeds("registry", pull), |bytes: &[u8]| {
    pull(bytes);
});
