//! The HTTP API on TCP: `access` checks who may do what, `operations` jobs, events and the remote command line,
//! `events` the reports of a failover, `monitoring` the metrics, and `dashboard` the page in a browser.

mod access;
mod dashboard;
mod events;
mod monitoring;
mod operations;

use crate::cluster::gateway::run_service;
use crate::common::cluster::Cluster;
use crate::common::free_port;
use crate::common::{TIMEOUT, eventually};
use serde_json::Value;
use std::sync::Arc;
use ureq::http::{Request, Response};
use ureq::tls::{Certificate, RootCerts, TlsConfig};
use ureq::{Agent, Body};

/// A cluster whose hosts serve the API on TCP.
struct Api {
    cluster: Cluster,
    urls: Vec<String>,
    /// The cluster's CA, as PEM text.
    ca: String,
    agent: Agent,
    /// A token of each role.
    admin: String,
    read: String,
}

impl Api {
    fn start(hosts: usize) -> Self {
        let cluster = Cluster::start(hosts);
        assert_eq!(cluster.client(0).daemon().listener().expect("query the daemon").url, None);
        let output = |host, args: &str| cluster.run_ok(host, &Vec::from_iter(args.split(' '))).trim().to_owned();
        // Not port 0, so that a restarted daemon finds its port unused.
        let urls = (0..hosts).map(|host| output(host, &format!("api listen 127.0.0.1:{}", free_port()))).collect();
        let [admin, read] = ["admin", "read"].map(|role| output(0, &format!("api token {role} --role {role}")));
        let ca = output(0, "api ca");
        let roots = RootCerts::new_with_certs(&[Certificate::from_pem(ca.as_bytes()).expect("parse the CA")]);
        #[allow(deprecated, reason = "deprecated for its lack of post-quantum key exchange alone")]
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let tls = TlsConfig::builder().unversioned_rustls_crypto_provider(provider).root_certs(roots).build();
        let config = Agent::config_builder().tls_config(tls).http_status_as_error(false).proxy(None);
        let agent = config.max_idle_connections(0).timeout_global(Some(TIMEOUT)).build().into();
        let api = Self { cluster, urls, ca, agent, admin, read };
        for host in 0..hosts {
            eventually("the host has the tokens", || {
                api.send(host, "GET /v1/role", &api.read).status().is_success().then_some(())
            });
        }
        api
    }

    /// Runs `cluster/service.c` as the workload `vm`, and returns its published port.
    fn run_service(&self, flags: &str) -> u16 {
        let port = free_port();
        run_service(&self.cluster, 0, "vm", &format!("-p {port}:7000 {flags}"));
        port
    }

    /// `line` is `METHOD TARGET`.
    #[track_caller]
    fn send_with(&self, host: usize, line: &str, headers: &[(&str, &str)], body: &[u8]) -> Response<Body> {
        let (method, target) = line.split_once(' ').expect("the line has a target");
        let request = Request::builder().method(method).uri(format!("{}{target}", self.urls[host]));
        let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
        let response = match body {
            [] => self.agent.run(request.body(()).expect("build the request")),
            _ => self.agent.run(request.body(body).expect("build the request")),
        };
        response.unwrap_or_else(|error| panic!("{line}: {error}"))
    }

    #[track_caller]
    fn send(&self, host: usize, line: &str, token: &str) -> Response<Body> {
        self.send_with(host, line, &[("Authorization", &format!("Bearer {token}"))], &[])
    }

    /// Sends a request that must succeed, with the role admin.
    #[track_caller]
    fn text(&self, host: usize, line: &str) -> String {
        let (head, mut body) = self.send(host, line, &self.admin).into_parts();
        let text = body.read_to_string().expect("read the response");
        assert!(head.status.is_success(), "{line}: {text}");
        text
    }

    #[track_caller]
    fn json(&self, host: usize, line: &str) -> Value {
        serde_json::from_str(&self.text(host, line)).expect("the response is JSON")
    }

    /// Writes a file into the cluster's directory, and returns its path.
    fn write(&self, name: &str, content: &str) -> String {
        let path = crate::common::path_in(self.cluster.directory(), name);
        std::fs::write(&path, content).map(|()| path).expect("write the file")
    }
}

/// Returns the status and the error code of a response.
fn refusal(mut response: Response<Body>) -> (u16, String) {
    let text = response.body_mut().read_to_string().expect("read the response");
    let error: Value = serde_json::from_str(&text).unwrap_or_default();
    (response.status().as_u16(), error["code"].as_str().unwrap_or(&text).into())
}
