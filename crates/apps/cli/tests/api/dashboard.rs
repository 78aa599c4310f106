//! The dashboard in headless Chromium, which ChromeDriver controls (W3C WebDriver).
//!
//! The screenshots are written to `target/tmp/dashboard`.

use super::*;
use crate::cluster::gateway::Session;
use crate::common::{Process, Signal};
use base64::Engine;
use serde_json::json;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::process::{Command, Stdio};

const TAB: &str = "\u{e004}";
const ENTER: &str = "\u{e007}";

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

    /// Saves a picture of the whole page at a width and in a colour scheme, and checks that it needs no horizontal scrolling.
    fn screenshot(&self, name: &str, width: u32, scheme: &str) {
        let resize = |height: Value| {
            let metrics = json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false });
            self.devtools("Emulation.setDeviceMetricsOverride", metrics)
        };
        resize(500.into());
        self.devtools(
            "Emulation.setEmulatedMedia",
            json!({ "features": [{ "name": "prefers-color-scheme", "value": scheme }] }),
        );
        assert_eq!(self.evaluate("document.documentElement.scrollWidth <= innerWidth"), true, "{name}");
        resize(self.evaluate("document.documentElement.scrollHeight"));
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
    browser.press(&format!("{}{ENTER}", api.admin));
    browser.expect(&card(primary), "Fails over: vm");
    browser.expect(&card(primary), "iB free");
    browser.expect("#log", "started");
    browser.expect("[data-volume=data]", "vm");
    session.check();

    api.cluster.signal(primary, Signal::KILL);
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

    api.cluster.signal(third, Signal::KILL);
    browser.expect("#age", "s old");
    browser.expect("#notices a", &format!("host{}", backup + 1));
    browser.screenshot("unreachable", 1280, "light");
    browser.open(&format!("{}/#token={}", api.urls[backup], api.read));
    browser.expect("[data-workload=vm]", "Hint:");
    browser.expect("[data-action=drain][aria-disabled]", "Drain");
    browser.screenshot("unprotected", 1280, "dark");
    attack_from_another_origin(&api, &browser, backup);
}
