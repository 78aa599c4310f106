//! Pulls from a registry whose responses the test writes.

use super::*;
use std::io::{BufRead, BufReader, Read};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

/// The line and the headers of an HTTP request, and then its body if it has one.
#[derive(Clone, Debug)]
struct Request(Vec<String>);

impl Request {
    fn path(&self) -> &str {
        self.0[0].split(' ').nth(1).unwrap_or_default()
    }

    fn header(&self, name: &str) -> Option<&str> {
        self.0.iter().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
    }

    fn is_for(&self, blob: &[u8]) -> bool {
        self.path().ends_with(&digest(blob))
    }
}

/// An HTTP server that runs until the test process exits.
struct Server {
    address: String,
    requests: Arc<Mutex<Vec<Request>>>,
}

impl Server {
    /// `handler` returns the bytes of the response. If there are none, the connection stays open and silent.
    fn start(handler: impl Fn(&Request) -> Vec<u8> + Send + 'static) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("listen on a free port");
        let server = Self { address: listener.local_addr().unwrap().to_string(), requests: Arc::default() };
        let requests = server.requests.clone();
        let mut silent = Vec::new();
        let mut serve = move |mut stream: TcpStream| {
            let mut reader = BufReader::new(stream.try_clone()?);
            // A TLS handshake is refused.
            if reader.fill_buf()?.first().is_some_and(u8::is_ascii_uppercase) {
                let head = reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty());
                let mut request = Request(head.collect());
                if let Some(length) = request.header("content-length").and_then(|text| text.parse().ok()) {
                    request.0.push(std::io::read_to_string(reader.take(length))?);
                }
                let response = handler(&request);
                requests.lock().unwrap().push(request);
                stream.write_all(&response)?;
                silent.extend(response.is_empty().then_some(stream));
            }
            std::io::Result::Ok(())
        };
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                _ = serve(stream);
            }
        });
        server
    }

    fn requests(&self) -> Vec<Request> {
        self.requests.lock().unwrap().clone()
    }

    fn pull(&self) -> String {
        format!("--verbose --verbose --verbose image pull {}/app", self.address)
    }
}

fn response(status: u16, header: &str, body: &[u8]) -> Vec<u8> {
    let head = format!("HTTP/1.1 {status} X\r\nConnection: close\r\nContent-Length: {}\r\n{header}", body.len());
    [head.trim_end().as_bytes(), b"\r\n\r\n", body].concat()
}

/// Responds as a correct public registry does.
fn serve(image: &Image, request: &Request) -> Vec<u8> {
    let offset = request.header("range").map(|range| range["bytes=".len()..].trim_end_matches('-').parse().unwrap());
    match (image.blobs.iter().find(|blob| request.is_for(blob)), offset) {
        (Some(blob), Some(offset)) => response(206, "", &blob[offset..]),
        (Some(blob), None) => response(200, "", blob),
        _ if request.path().contains("/manifests/") => response(200, "", &image.manifest),
        _ => response(200, "", b"{}"),
    }
}

/// An image whose layer does not compress.
fn small_image() -> Image {
    let noise = Vec::from_iter(
        (0..1000u32)
            .flat_map(|number| ring::digest::digest(&ring::digest::SHA256, &number.to_le_bytes()).as_ref().to_vec()),
    );
    Image::new(&[archive(&[("noise", &noise)])], &json!({}))
}

#[test]
fn token_is_requested_with_the_scope_of_the_repository_and_the_login() {
    let mut user = User::new();
    let image = small_image();
    let tokens = Server::start(|request| match request.header("authorization") {
        Some(login) if !login.ends_with(LOGIN) => response(401, "", b"wrong"),
        _ => response(200, "", br#"{"token":"granted"}"#),
    });
    let challenge = format!("WWW-Authenticate: Bearer realm=\"http://{}/token\",service=\"test\"", tokens.address);
    let server = Server::start(move |request| match request.header("authorization") {
        Some("Bearer granted") => serve(&image, request),
        _ => response(401, &challenge, b""),
    });
    let last_login = || tokens.requests().pop().unwrap().header("authorization").map(str::to_owned);
    let helper = user.write("bin/docker-credential-test", format!("#!/bin/sh\necho {PASSWORD}; exit 1"));
    std::fs::set_permissions(&helper, PermissionsExt::from_mode(0o755)).unwrap();
    user.env.push(("PATH", format!("{}/bin:/usr/bin:/bin", user.dir().display())));
    user.write("docker/config.json", r#"{"credsStore":"test"}"#);
    user.expect(0, &server.pull());
    assert_eq!(tokens.requests()[0].path(), "/token?scope=repository%3Aapp%3Apull&service=test");
    assert_eq!(last_login(), None, "a failing helper does not block a public image");

    let script = format!("#!/bin/sh\ncat > /dev/null; echo '{}'", json!({ "Username": "user", "Secret": PASSWORD }));
    std::fs::write(helper, script).unwrap();
    user.expect(0, &server.pull());
    assert_eq!(last_login(), Some(format!("Basic {LOGIN}")));
    user.log_in(&server.address, "dXNlcjp3cm9uZw==");
    user.expect_error(&server.pull(), ErrorCode::PermissionDenied, "with the stored login");
}

#[test]
fn identity_token_is_exchanged_for_an_access_token() {
    let mut user = User::new();
    let image = small_image();
    let form = format!(
        "grant_type=refresh_token&refresh_token={PASSWORD}&client_id=pollux&scope=repository%3Aapp%3Apull&service=test"
    );
    let tokens =
        Server::start(move |request| match request.0[0].starts_with("POST") && request.0.last() == Some(&form) {
            true => response(200, "", br#"{"access_token":"granted"}"#),
            false => response(400, "", br#"{"error":"invalid_grant"}"#),
        });
    let challenge = format!("WWW-Authenticate: Bearer realm=\"http://{}/token\",service=\"test\"", tokens.address);
    let server = Server::start(move |request| match request.header("authorization") {
        Some("Bearer granted") => serve(&image, request),
        _ => response(401, &challenge, b""),
    });
    let config =
        |token| json!({ "auths": { &server.address: { "auth": "MDA6", "identitytoken": token } } }).to_string();
    user.write("docker/config.json", config("expired"));
    user.expect_error(&server.pull(), ErrorCode::PermissionDenied, "with the stored identity token");
    user.write("docker/config.json", config(PASSWORD));
    user.expect(0, &server.pull());

    let script = format!("#!/bin/sh\ncat > /dev/null; echo '{}'", json!({ "Username": "<token>", "Secret": PASSWORD }));
    std::fs::set_permissions(user.write("bin/docker-credential-test", script), PermissionsExt::from_mode(0o755))
        .unwrap();
    user.env.push(("PATH", format!("{}/bin:/usr/bin:/bin", user.dir().display())));
    user.write("docker/config.json", r#"{"credsStore":"test"}"#);
    user.expect(0, &server.pull());
    assert_eq!(tokens.requests().len(), 3);
}

#[test]
fn pull_repeats_requests_that_may_succeed_later() {
    let user = User::new();
    let image = small_image();
    let count = AtomicUsize::new(0);
    // The manifest, the configuration and the layer each fail in turn.
    let server = Server::start(move |request| match count.fetch_add(1, Ordering::Relaxed) {
        0 => response(429, "Retry-After: 2", b""),
        1 => serve(&image, request)[..100].into(),
        3 => response(502, "", b""),
        5 => b"HTTP/1.1 200".into(),
        _ => serve(&image, request),
    });
    let started = std::time::Instant::now();
    user.expect(0, &format!("pull {}/app", server.address));
    assert!(started.elapsed().as_secs() >= 2 && server.requests().len() == 7, "{:?}", server.requests());

    let broken = Server::start(|_| response(500, "", b""));
    user.expect_error(&broken.pull(), ErrorCode::ImageError, "HTTP status 500");
    assert_eq!(broken.requests().len(), 5);
}

#[test]
fn login_does_not_follow_redirects_to_another_host() {
    let user = User::new();
    let image = small_image();
    let stored = small_image();
    let storage = Server::start(move |request| match request.path().strip_prefix("/first") {
        Some(rest) => response(307, &format!("Location: {rest}"), b""),
        None => serve(&stored, request),
    });
    let location = format!("Location: http://{}/first", storage.address);
    let server = Server::start(move |request| match request.header("authorization") {
        None => response(401, "WWW-Authenticate: Basic realm=\"test\"", b""),
        _ if request.path().contains("/blobs/") => response(307, &format!("{location}{}", request.path()), b""),
        _ => serve(&image, request),
    });
    user.expect_error(&server.pull(), ErrorCode::PermissionDenied, "without a login");
    user.log_in(&server.address, LOGIN);
    user.expect(0, &server.pull());
    let requests = storage.requests();
    assert!(
        requests.len() == 4 && requests.iter().all(|request| request.header("authorization").is_none()),
        "{requests:?}"
    );
}

#[test]
fn host_that_a_redirect_names_gets_an_anonymous_token_for_its_own_scope() {
    let user = User::new();
    let image = small_image();
    let tokens = Server::start(|request| match request.path().contains("scope=repository%3Areal%3Apull") {
        true => response(200, "", br#"{"token":"granted"}"#),
        false => response(200, "", br#"{"token":"useless"}"#),
    });
    let challenges = format!(
        "WWW-Authenticate: Basic realm=\"test\"\r\n\
         WWW-Authenticate: Bearer realm=\"http://{}/token\",scope=\"repository:real:pull\"",
        tokens.address
    );
    let moved = Server::start(move |request| match request.header("authorization") {
        Some("Bearer granted") => serve(&image, request),
        _ => response(401, &challenges, b""),
    });
    let location = format!("Location: http://{}", moved.address);
    let server = Server::start(move |request| match request.header("authorization") {
        None => response(401, "WWW-Authenticate: Basic realm=\"test\"", b""),
        Some(_) => response(307, &format!("{location}{}", request.path()), b""),
    });
    user.log_in(&server.address, LOGIN);
    user.expect(0, &server.pull());
    let has_login = |request: &Request| request.header("authorization").is_some_and(|value| value.ends_with(LOGIN));
    assert!(!tokens.requests().iter().chain(&moved.requests()).any(has_login));
    assert!(server.requests().iter().all(|request| request.header("authorization") != Some("Bearer granted")));
}

#[test]
fn interrupted_download_resumes_also_in_a_later_pull() {
    let mut user = User::new();
    let image = small_image();
    let count = AtomicUsize::new(0);
    let layer = image.blobs[1].clone();
    let served = image.clone();
    let server = Server::start(move |request| {
        let whole = serve(&served, request);
        let body_start = whole.windows(4).position(|bytes| bytes == b"\r\n\r\n").unwrap() + 4;
        match request.is_for(&served.blobs[1]).then(|| count.fetch_add(1, Ordering::Relaxed)) {
            Some(0 | 1) => whole[..body_start + 5000].into(),
            Some(2) => response(503, "Retry-After: 3600", b""),
            _ => whole,
        }
    });
    user.expect_error(&server.pull(), ErrorCode::ImageError, "HTTP status 503");
    assert!(user.stored_files("roots").is_empty());
    user.expect(0, &server.pull());
    user.expect(0, &server.pull());
    let requests = Vec::from_iter(server.requests().into_iter().filter(|request| request.is_for(&layer)));
    let ranges = Vec::from_iter(requests.iter().map(|request| request.header("range").unwrap_or_default()));
    assert_eq!(ranges, ["", "bytes=5000-", "bytes=10000-", "bytes=10000-"]);

    // A mirror that fails is skipped, and one that works spares the registry.
    let broken = Server::start(|_| response(500, "", b""));
    let before = server.requests().len();
    let mirror = Server::start(move |request| serve(&image, request));
    let mirrors = format!("{0}={1},{0}={2}", server.address, broken.address, mirror.address);
    user.env.push(("POLLUX_REGISTRY_MIRRORS", mirrors));
    user.expect(0, &server.pull());
    assert!(broken.requests().len() == 1 && server.requests().len() == before);
}

#[test]
fn download_that_gets_one_byte_per_connection_fails() {
    let user = User::new();
    let image = small_image();
    let layer = image.blobs[1].clone();
    let server = Server::start(move |request| {
        let whole = serve(&image, request);
        let body_start = whole.windows(4).position(|bytes| bytes == b"\r\n\r\n").unwrap() + 4;
        if request.is_for(&image.blobs[1]) { whole[..=body_start].into() } else { whole }
    });
    user.expect_error(&format!("pull {}/app", server.address), ErrorCode::Unreachable, &server.address);
    assert_eq!(server.requests().iter().filter(|request| request.is_for(&layer)).count(), 5);
}

#[test]
fn bad_registry_leaves_no_image() {
    type Fault = fn(&Image, &Request) -> Option<Vec<u8>>;
    fn for_layer(image: &Image, request: &Request, body: &[u8]) -> Option<Vec<u8>> {
        request.is_for(&image.blobs[1]).then(|| response(200, "", body))
    }
    fn for_manifest(request: &Request, status: u16, body: &str) -> Option<Vec<u8>> {
        request.path().contains("/manifests/").then(|| response(status, "", body.as_bytes()))
    }
    let faults: [(Fault, ErrorCode, &str); 12] = [
        (
            |_, _| {
                let service = "/".repeat(22_000);
                Some(response(401, &format!("WWW-Authenticate: Bearer realm=\"http://a/\",service=\"{service}\""), b""))
            },
            ErrorCode::ImageError,
            "its challenge has more than",
        ),
        (|image, request| for_layer(image, request, &vec![7; image.blobs[1].len()]), ErrorCode::ImageError, "digest"),
        (|image, request| for_layer(image, request, &vec![7; 1 << 20]), ErrorCode::ImageError, "digest"),
        (|image, request| for_layer(image, request, &image.blobs[1][..999]), ErrorCode::ImageError, "digest"),
        (|image, request| request.is_for(&image.blobs[1]).then(Vec::new), ErrorCode::Unreachable, "no response"),
        (|_, _| Some(Vec::new()), ErrorCode::Unreachable, "no response"),
        (|_, request| for_manifest(request, 200, &" ".repeat(9 << 20)), ErrorCode::ImageError, "more than"),
        (|_, _| Some(response(302, "Location: /again", b"")), ErrorCode::ImageError, "too many redirects"),
        (|_, request| for_manifest(request, 404, ""), ErrorCode::NotFound, "no such image"),
        (|_, request| for_manifest(request, 200, "<html>"), ErrorCode::ImageError, "invalid manifest"),
        (
            |_, request| for_manifest(request, 200, r#"{"config":{"digest":"sha256:../../x","size":1}}"#),
            ErrorCode::ImageError,
            "not a SHA-256 digest",
        ),
        (
            |_, request| for_manifest(request, 200, r#"{"config":{"digest":"","size":99999999999999}}"#),
            ErrorCode::ImageError,
            "larger than",
        ),
    ];
    for (fault, code, cause) in faults {
        let mut user = User::new();
        let image = small_image();
        let server = Server::start(move |request| fault(&image, request).unwrap_or_else(|| serve(&image, request)));
        user.env.extend((code == ErrorCode::Unreachable).then(|| ("POLLUX_REGISTRY_TIMEOUT", "1s".into())));
        user.expect_error(&format!("run {}/app", server.address), code, cause);
        assert!(user.stored_files("roots").is_empty(), "{cause}");
    }
    let user = User::new();
    let image = small_image();
    let server = Server::start(move |request| serve(&image, request));
    user.expect_error(&format!("{}@{}", server.pull(), digest(b"another")), ErrorCode::ImageError, "digest");
    for (address, expected) in [(server.address.to_string(), "can be pulled"), ("127.0.0.1:1".into(), "error   image")]
    {
        let output =
            user.run_with(std::process::Command::new(crate::common::POLLUX), &format!("doctor --image {address}/app"));
        assert!(String::from_utf8_lossy(&output.stdout).contains(expected), "{output:?}");
    }
}
