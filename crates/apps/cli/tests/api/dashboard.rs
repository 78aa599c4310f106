//! The dashboard in headless Chromium, which ChromeDriver controls (W3C WebDriver).
//!
//! The screenshots are written to `target/tmp/dashboard`.

use super::*;
use crate::cluster::gateway::Session;
use crate::common::{Process, Signal};
use base64::Engine;
use pollux_api::{DaemonClient, Remote, TokenRole};
use pollux_testbed::LocalCluster;
use serde_json::json;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::process::{Command, Stdio};

const TAB: &str = "\u{e004}";
const ENTER: &str = "\u{e007}";

/// Keeps in `pages` what the page says after each of its changes, from the first that shows a failover. `HOST` stands for
/// the selector of a host's card, and `NEW` for the name of the host that takes over.
const RECORD_PAGES: &str = r#"(() => {
    const text = (selector) => document.querySelector(selector)?.innerText ?? "";
    window.pages = [];
    new MutationObserver(() => {
        const hasFailedOver = text("[data-label=Primary]") === "NEW" || text("main").includes("has failed over");
        if (!hasFailedOver) return;
        pages.push({
            at_ms: Date.now(), state: text("HOST .badge"), card: text("HOST"), banner: text("[id=trouble]"),
            hosts: text("[data-summary=hosts]"), endpoints: text(".endpoints"),
        });
    }).observe(document.querySelector("main"), { subtree: true, childList: true, characterData: true });
})()"#;

struct Browser {
    agent: Agent,
    /// The URL of the WebDriver session.
    session: String,
    _driver: Process,
}

impl Browser {
    fn start(api: &Api) -> Self {
        let port = free_port();
        let log = api.cluster.directory().join("chromedriver.log");
        let mut command = Command::new("chromedriver");
        command
            .arg(format!("--port={port}"))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(std::fs::File::create(&log).unwrap());
        let _driver = Process { child: command.spawn().expect("start ChromeDriver"), log };
        let mut browser =
            Self { agent: api.agent.clone(), session: format!("http://127.0.0.1:{port}/session"), _driver };
        eventually("ChromeDriver listens", || std::net::TcpStream::connect(("127.0.0.1", port)).ok());
        let mut args = vec!["--headless", "--disable-gpu", "--disable-background-networking", "--no-proxy-server"];
        // Chromium's sandbox does not work for root.
        args.extend(rustix::process::geteuid().is_root().then_some("--no-sandbox"));
        let options = json!({ "acceptInsecureCerts": true, "goog:chromeOptions": { "args": args } });
        let session = browser.post("", &json!({ "capabilities": { "alwaysMatch": options } }));
        browser.session += &format!("/{}", session["sessionId"].as_str().expect("the session has an ID"));
        browser
    }

    #[track_caller]
    fn post(&self, path: &str, body: &Value) -> Value {
        let mut response =
            self.agent.post(format!("{}{path}", self.session)).send(body.to_string()).expect("reach ChromeDriver");
        let text = response.body_mut().read_to_string().expect("read the response");
        assert!(response.status().is_success(), "{path} {body}: {text}");
        serde_json::from_str::<Value>(&text).expect("the response is JSON")["value"].take()
    }

    fn open(&self, url: &str) {
        self.post("/url", &json!({ "url": url }));
    }

    /// Evaluates a JavaScript expression, and waits for it if it is a promise.
    #[track_caller]
    fn evaluate(&self, expression: &str) -> Value {
        self.post("/execute/sync", &json!({ "script": format!("return {expression}"), "args": [] }))
    }

    /// Waits until a visible element that matches `selector` has `text`.
    #[track_caller]
    fn expect(&self, selector: &str, text: &str) {
        let query = format!(
            "[...document.querySelectorAll({selector:?})].some((e) => e.checkVisibility() && e.innerText.includes({text:?}))"
        );
        eventually(&format!("{selector} shows {text:?}"), || {
            std::thread::sleep(crate::common::ms(100));
            (self.evaluate(&query) == true).then_some(())
        });
    }

    fn click(&self, selector: &str) {
        let element = self.post("/element", &json!({ "using": "css selector", "value": selector }));
        let id =
            element.as_object().and_then(|object| object.values().next()?.as_str()).expect("the element has an ID");
        self.post(&format!("/element/{id}/click"), &json!({}));
    }

    fn press(&self, keys: &str) {
        let actions =
            keys.chars().flat_map(|key| ["keyDown", "keyUp"].map(|kind| json!({ "type": kind, "value": key })));
        self.post(
            "/actions",
            &json!({ "actions": [{ "type": "key", "id": "keyboard", "actions": Vec::from_iter(actions) }] }),
        );
    }

    fn devtools(&self, command: &str, parameters: Value) -> Value {
        self.post("/goog/cdp/execute", &json!({ "cmd": command, "params": parameters }))
    }

    fn resize(&self, width: u32, height: Value) {
        let metrics = json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false });
        self.devtools("Emulation.setDeviceMetricsOverride", metrics);
    }

    /// Saves a picture of the whole page at a width and in a colour scheme, and checks that it needs no horizontal scrolling.
    fn screenshot(&self, name: &str, width: u32, scheme: &str) {
        self.resize(width, 500.into());
        self.devtools(
            "Emulation.setEmulatedMedia",
            json!({ "features": [{ "name": "prefers-color-scheme", "value": scheme }] }),
        );
        assert_eq!(self.evaluate("document.documentElement.scrollWidth <= innerWidth"), true, "{name}");
        self.resize(width, self.evaluate("document.documentElement.scrollHeight"));
        let image = self.devtools("Page.captureScreenshot", json!({}));
        let directory = concat!(env!("CARGO_TARGET_TMPDIR"), "/dashboard");
        let png = base64::engine::general_purpose::STANDARD.decode(image["data"].as_str().unwrap()).unwrap();
        std::fs::create_dir_all(directory)
            .and_then(|()| std::fs::write(format!("{directory}/{name}.png"), png))
            .unwrap();
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        let _ = self.agent.delete(&self.session).call();
    }
}

/// Checks that a page of another origin gets nothing and changes nothing, even if it knows the token.
fn attack_from_another_origin(api: &Api, browser: &Browser, host: usize) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("find a free port");
    let url = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
            let _ = stream.write_all(b"HTTP/1.0 200 OK\r\nContent-Type: text/html\r\n\r\nanother origin");
        }
    });
    browser.open(&url);
    browser.expect("body", "another origin");
    let script = format!(
        "Promise.all([['GET', ''], ['POST', '/stop']].flatMap(([method, path]) => ['cors', 'no-cors'].map((mode) =>
            fetch('{}/v1/workloads/vm' + path, {{ method, mode, credentials: 'include', headers: {{ Authorization: 'Bearer {}' }} }})
                .then((response) => response.text(), () => ''))))",
        api.urls[host], api.admin
    );
    assert_eq!(browser.evaluate(&script), json!(["", "", "", ""]));
    assert_eq!(api.json(host, "GET /v1/workloads/vm")["desired"], "running");
}

/// Checks every version of the page from the failover until the host is down, which takes three seconds.
fn check_first_seconds_of_a_failover(api: &Api, browser: &Browser, primary: usize, backup: usize) {
    let dead = format!("host{}", primary + 1);
    let card = format!("[data-host={dead}]");
    browser.evaluate(&RECORD_PAGES.replace("HOST", &card).replace("NEW", &format!("host{}", backup + 1)));
    api.cluster.signal(primary, Signal::KILL);
    browser.expect(&format!("{card} .badge"), "down");
    let pages = browser.evaluate("pages");
    let pages = pages.as_array().expect("the script has recorded a list");
    assert!(!pages.is_empty(), "the page has not shown the failover");
    for page in pages {
        let text = |field: &str| page[field].as_str().expect("the field is text");
        assert!(["suspect", "down"].contains(&text("state")), "{page}");
        assert!(!text("card").contains("joining") && !text("card").contains("No workload is affected"), "{page}");
        assert!(text("banner").starts_with(&dead) && text("hosts").contains("2 of 3"), "{page}");
        assert!(!text("endpoints").contains(&format!("{}:", LocalCluster::publish_address(primary))), "{page}");
    }
    let events = api.cluster.client(backup).daemon().events(0).expect("read the events");
    let failover = events.iter().find(|event| event.takeover.is_some()).expect("the failover is an event");
    let delay_ms = pages[0]["at_ms"].as_u64().expect("the field is a time").saturating_sub(failover.at_ms);
    assert!(delay_ms < 2000, "the page has shown the failover after {delay_ms} ms");

    browser.expect("[data-summary=failover]", &format!("vm has failed over from {dead}"));
    check_first_screen(browser);
}

/// Checks that a phone and a laptop show the latest failover without scrolling.
fn check_first_screen(browser: &Browser) {
    browser.expect("[data-summary=failover]", "Failover in");
    for (width, height) in [(360, 640), (1280, 720)] {
        browser.resize(width, height.into());
        let bottom = "document.querySelector('[data-summary=failover]').getBoundingClientRect().bottom + scrollY";
        assert!(browser.evaluate(bottom).as_f64() < Some(height.into()), "the first screen lacks the failover");
    }
}

#[test]
fn command_line_never_shows_a_dead_host_as_up_after_its_failover() {
    let cluster = Cluster::start(2);
    run_service(&cluster, 0, "vm", "");
    let [primary, backup] = cluster.wait_for_primary_and_backup();
    cluster.signal(primary, Signal::KILL);
    let new_primary = LocalCluster::host_name(backup);
    eventually("the backup takes over", || cluster.info(backup).primary.filter(|host| *host == new_primary));
    eventually("the host is down", || {
        let table = cluster.run_ok(backup, &["cluster", "hosts"]);
        let state = table.lines().nth(1 + primary).and_then(|row| row.split_whitespace().nth(1));
        assert!(matches!(state, Some("suspect" | "down")), "{table}");
        (state == Some("down")).then_some(())
    });
}

#[test]
fn link_opens_a_listener_and_has_a_token_that_expires() {
    let cluster = Cluster::start(1);
    let link = cluster.run_ok(0, &["dashboard", "--role=read", "--expires=1h"]);
    let daemon = cluster.client(0).daemon();
    let listener = daemon.listener().expect("query the daemon");
    let (url, token) = link.trim().split_once("/#token=").expect("the token is in the fragment");
    assert!(url.starts_with("https://127.0.0.1:") && listener.url.as_deref() == Some(url), "{link}");
    let remote = Remote { hosts: vec![url.into()], token: token.into(), ca: Some(listener.ca) };
    let tokens = DaemonClient::remote(remote).tokens().expect("the daemon accepts the token");
    assert!(tokens[0].role == TokenRole::Read && tokens[0].expires_s.is_some(), "{tokens:?}");
}

#[test]
#[ignore = "needs Chromium and ChromeDriver"]
fn page_shows_a_failover_and_switches_over() {
    pollux_testing::require!("chromedriver");
    let api = Api::start(3);
    let port = api.run_service("-v data:/data");
    let [primary, backup] = api.cluster.wait_for_primary_and_backup();
    let third = 3 - primary - backup;
    let browser = Browser::start(&api);
    let mut session = Session::open(third, port);
    let card = |host| format!("[data-host=host{}]", host + 1);
    browser.open(&api.urls[third]);
    browser.click("#token");
    browser.press(&format!("wrong{ENTER}"));
    browser.expect("#login-error", "does not know");
    let link = api.cluster.run_ok(third, &["dashboard"]);
    browser.open(link.trim());
    browser.expect("#origin", "role admin");
    assert_eq!(browser.evaluate("location.href"), format!("{}/", api.urls[third]));
    browser.click("#sign-out");
    browser.press(&format!("{}{ENTER}", api.admin));
    browser.expect(&card(primary), "Fails over: vm");
    browser.expect(&card(primary), "iB free");
    browser.expect("#log", "started");
    browser.expect("[data-volume=data]", "vm");
    browser.expect("[data-volume=data] [data-label=Size]", "grows");
    browser.expect("[data-workload=vm]", &format!("any host:{port}"));
    browser.expect(".endpoints", &format!("{}:{port}", LocalCluster::publish_address(primary)));
    browser.expect("[data-summary=hosts]", "3 of 3");
    browser.expect("[data-summary=protected]", "1 of 1");
    assert_eq!(browser.evaluate("document.getElementById('trouble')"), Value::Null);
    session.check();

    check_first_seconds_of_a_failover(&api, &browser, primary, backup);
    browser.expect("#timeline", "Failover in");
    browser.expect(&card(primary), "down");
    browser.expect(&card(backup), "vm · primary");
    browser.expect(&card(third), "vm · backup");
    browser.expect("[data-workload=vm] .badge", "protected");
    browser.click("[data-action=test-failover]");
    browser.click("[data-action=dismiss]");
    browser.click("[data-action=switchover]");
    browser.expect("dialog", "Switch over vm?");
    browser.screenshot("dialog", 1280, "light");
    assert_eq!(api.cluster.wait_for_primary_and_backup(), [backup, third]);
    browser.press(&format!("{TAB}{ENTER}"));
    browser.expect("#timeline", "Switchover in");
    assert_eq!(api.cluster.wait_for_primary_and_backup(), [third, backup]);
    eventually("the page shows the output delay", || {
        session.check();
        browser
            .evaluate("document.querySelector('[data-label=\"Output delay\"]').innerText.endsWith('s')")
            .as_bool()?
            .then_some(())
    });
    browser.expect("[data-workload=vm] [data-label=CPU]", "%");
    browser.expect("[data-workload=vm] [data-label=Memory]", "iB");
    // The focus has returned from the dialog, and has survived the updates since.
    assert_eq!(browser.evaluate("document.activeElement.dataset.action"), "switchover");
    assert_eq!(
        browser
            .evaluate("performance.getEntriesByType('resource').every((own) => own.name.startsWith(location.origin))"),
        true
    );
    for (name, width, scheme) in [("light", 1280, "light"), ("dark", 1280, "dark"), ("phone", 360, "light")] {
        browser.screenshot(name, width, scheme);
    }

    for (action, state) in [("stop", "stopped"), ("start", "protected")] {
        browser.click(&format!("[data-action={action}]"));
        browser.click("[data-action=accept]");
        browser.expect("[data-workload=vm] .badge", state);
        assert_eq!(api.cluster.run_json(third, &["ls"])["state"] == "stopped", action == "stop");
        // The notice of the job moves the buttons.
        eventually("the job ends", || {
            (browser.evaluate("document.querySelector('.notice.busy')").is_null()).then_some(())
        });
    }
    api.cluster.wait_for_primary_and_backup();

    api.cluster.signal(third, Signal::KILL);
    browser.expect("#age", "s old");
    browser.expect("#notices a", &format!("host{}", backup + 1));
    browser.screenshot("unreachable", 1280, "light");
    browser.open(&format!("{}/#token={}", api.urls[backup], api.read));
    browser.expect("[data-workload=vm]", "Hint:");
    browser.expect("[data-action=drain][aria-disabled]", "Drain");
    browser.expect("#trouble", "unprotected");
    check_first_screen(&browser);
    browser.screenshot("unprotected", 1280, "dark");
    browser.screenshot("unprotected-phone", 360, "dark");
    attack_from_another_origin(&api, &browser, backup);
    let token = link.trim().split_once("#token=").expect("the link has a token").1;
    let found = Command::new("grep").args(["-rlsIF", token]).arg(api.cluster.directory()).output().expect("run grep");
    assert_eq!(String::from_utf8_lossy(&found.stdout), "", "a log has the token of the link");
}
