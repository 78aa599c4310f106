//! A real etcd cluster for tests and the test bed, whose members can be started, killed, stopped and
//! resumed.
//!
//! Each member is a process from Debian's `etcd-server` on a [`MemberHost`]: the loopback interface, or a
//! network namespace in which it can be partitioned. Dropping the [`EtcdCluster`] kills all members.

use crate::etcd::EtcdUrl;
use pollux_fs::ports::free_port;
use rustix::process::{Pid, Signal, kill_process};
use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// How long a member may take to become healthy. Test machines are often busy.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// Where a member runs.
#[derive(Clone, Debug)]
pub struct MemberHost {
    /// The command prefix: empty, or `ip netns exec NAME`.
    pub command_prefix: Vec<String>,
    /// The member's IP address, which must be reachable from this process.
    pub address: String,
}

impl MemberHost {
    /// Returns the loopback host.
    #[must_use]
    pub fn local() -> Self {
        Self { command_prefix: Vec::new(), address: "127.0.0.1".into() }
    }
}

#[derive(Debug)]
struct Member {
    host: MemberHost,
    directory: PathBuf,
    /// The client, peer and health-check ports.
    ports: [u16; 3],
    process: Option<Child>,
}

/// A running etcd cluster.
#[derive(Debug)]
pub struct EtcdCluster {
    members: Vec<Member>,
    /// The initial cluster token. Members reject peers with another token.
    token: String,
    certificates: Option<Certificates>,
}

/// PEM files that make the members require TLS and client certificates.
#[derive(Clone, Debug)]
pub struct Certificates {
    /// The CA for members and clients.
    pub ca: PathBuf,
    /// The members' certificate and private key.
    pub member: [PathBuf; 2],
}

/// Returns the reason why etcd cannot run on this machine, or `None` if it can.
#[must_use]
pub fn unavailable_reason() -> Option<String> {
    let status = Command::new("etcd").arg("--version").stdout(Stdio::null()).stderr(Stdio::null()).status();
    let is_installed = status.is_ok_and(|status| status.success());
    (!is_installed).then(|| "etcd is not installed (Debian package etcd-server; see .ci/install-tools)".into())
}

/// Creates `NAME.pem` and `NAME.key` in `directory` with `openssl`, and returns their paths. With the name of a `ca` in
/// that directory, the certificate is for the loopback address. Otherwise it is a self-signed CA.
///
/// Fails if `openssl` cannot be started, or with its standard error if it fails.
pub fn create_certificate(directory: &Path, name: &str, subject: &str, ca: Option<&str>) -> io::Result<[PathBuf; 2]> {
    let [certificate, key] = ["pem", "key"].map(|kind| format!("{name}.{kind}"));
    let mut command = Command::new("openssl");
    command.args(["req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-nodes"]);
    command.args(["-days", "2", "-subj", subject, "-out", &certificate, "-keyout", &key]);
    if let Some(ca) = ca {
        command.args(["-CA", &format!("{ca}.pem"), "-CAkey", &format!("{ca}.key")]);
        command.args(["-addext", "subjectAltName=IP:127.0.0.1", "-addext", "basicConstraints=CA:FALSE"]);
    }
    let output = command.current_dir(directory).output()?;
    if !output.status.success() {
        return Err(io::Error::other(String::from_utf8_lossy(&output.stderr)));
    }
    Ok([certificate, key].map(|name| directory.join(name)))
}

impl EtcdCluster {
    /// Starts one member per host, with its files under `directory`, and waits until all are healthy.
    ///
    /// Fails if there is no free port or a directory cannot be created, or as [`Self::spawn_member`] and
    /// [`Self::wait_until_healthy`] do.
    pub fn start(directory: &Path, hosts: Vec<MemberHost>) -> io::Result<Self> {
        Self::start_with(directory, hosts, None)
    }

    /// Like [`Self::start`]. With `certificates`, the members accept only authenticated TLS clients.
    ///
    /// Fails as [`Self::start`] does.
    pub fn start_with(
        directory: &Path,
        hosts: Vec<MemberHost>,
        certificates: Option<Certificates>,
    ) -> io::Result<Self> {
        let members = hosts.into_iter().enumerate().map(|(index, host)| {
            let directory = directory.join(format!("etcd{index}"));
            std::fs::create_dir_all(&directory)?;
            Ok(Member { host, directory, ports: [free_port()?, free_port()?, free_port()?], process: None })
        });
        let members = members.collect::<io::Result<Vec<_>>>()?;
        let token = format!("trial-{}", std::process::id());
        let mut cluster = Self { members, token, certificates };
        for index in 0..cluster.members.len() {
            cluster.spawn_member(index)?;
        }
        (0..cluster.members.len()).try_for_each(|index| cluster.wait_until_healthy(index))?;
        Ok(cluster)
    }

    /// Returns the URL for all members.
    #[must_use]
    pub fn url(&self, prefix: &str) -> EtcdUrl {
        let endpoints = (0..self.members.len()).map(|index| self.endpoint(index)).collect();
        EtcdUrl { endpoints, prefix: prefix.into(), ca: None, cert: None, user: None }
    }

    /// Returns a member's client endpoint as `HOST:PORT`.
    #[must_use]
    pub fn endpoint(&self, index: usize) -> String {
        format!("{}:{}", self.members[index].host.address, self.members[index].ports[0])
    }

    /// Returns a member's data directory.
    #[must_use]
    pub fn data_directory(&self, index: usize) -> PathBuf {
        self.members[index].directory.join("data")
    }

    /// Sets the cluster token for later starts, as after a restore.
    pub fn set_token(&mut self, token: &str) {
        self.token = token.into();
    }

    /// Returns the value of etcd's `--initial-cluster` option: `NAME=URL` for every member.
    #[must_use]
    pub fn initial_cluster(&self) -> String {
        let peer =
            |(index, member): (usize, &Member)| format!("m{index}=http://{}:{}", member.host.address, member.ports[1]);
        self.members.iter().enumerate().map(peer).collect::<Vec<_>>().join(",")
    }

    /// Starts a member that is not running, without waiting for it.
    ///
    /// Fails if its log cannot be opened, or if the process cannot be started.
    pub fn spawn_member(&mut self, index: usize) -> io::Result<()> {
        let cluster = self.initial_cluster();
        let member = &self.members[index];
        let url = |port| format!("http://{}:{port}", member.host.address);
        let [mut client, peer, health] = member.ports.map(url);
        let log = File::options().create(true).append(true).open(member.directory.join("log"))?;
        let args = member.host.command_prefix.iter().map(String::as_str).chain(["etcd"]).collect::<Vec<_>>();
        let mut command = Command::new(args[0]);
        command.args(&args[1..]).args(["--name", &format!("m{index}"), "--data-dir"]).arg(self.data_directory(index));
        if let Some(Certificates { ca, member: [certificate, key] }) = &self.certificates {
            client = client.replace("http", "https");
            command.arg("--client-cert-auth").arg("--trusted-ca-file").arg(ca);
            command.arg("--cert-file").arg(certificate).arg("--key-file").arg(key);
        }
        command.args(["--listen-metrics-urls", &health]);
        command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
        command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
        command.args(["--initial-cluster", &cluster, "--initial-cluster-token", &self.token]);
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let process = command.spawn()?;
        self.members[index].process = Some(process);
        Ok(())
    }

    /// Waits until a member reports that it is healthy.
    ///
    /// Fails with `TimedOut` and the end of the member's log after 60 s.
    pub fn wait_until_healthy(&self, index: usize) -> io::Result<()> {
        let member = &self.members[index];
        let url = format!("http://{}:{}/health", member.host.address, member.ports[2]);
        let agent: ureq::Agent = ureq::Agent::config_builder()
            .proxy(None)
            .http_status_as_error(false)
            .timeout_global(Some(Duration::from_secs(6)))
            .build()
            .into();
        let started = Instant::now();
        while started.elapsed() < START_TIMEOUT {
            let health = agent.get(&url).call().and_then(|mut response| response.body_mut().read_to_string());
            if health.is_ok_and(|health| health.contains(r#""health":"true""#)) {
                return Ok(());
            }
            std::thread::sleep(Duration::from_millis(50));
        }
        let log = self.members[index].directory.join("log");
        let log = std::fs::read_to_string(log).unwrap_or_default();
        let log_tail = log.lines().rev().take(5).collect::<Vec<_>>().join("\n");
        Err(io::Error::new(io::ErrorKind::TimedOut, format!("etcd member {index} did not become healthy:\n{log_tail}")))
    }

    /// Returns the index of the leader, or `None` if no member reports being the leader.
    #[must_use]
    pub fn leader(&self) -> Option<usize> {
        let agent: ureq::Agent =
            ureq::Agent::config_builder().proxy(None).timeout_global(Some(Duration::from_millis(500))).build().into();
        (0..self.members.len()).find(|index| {
            let url = format!("http://{}/v3/maintenance/status", self.endpoint(*index));
            let response = agent.post(&url).send("{}").and_then(|mut response| response.body_mut().read_to_vec());
            let status = response.ok().and_then(|body| serde_json::from_slice::<serde_json::Value>(&body).ok());
            status
                .is_some_and(|status| status["leader"].is_string() && status["leader"] == status["header"]["member_id"])
        })
    }

    /// Sends `request` to `/v3/PATH` of the first member, which must not need TLS.
    ///
    /// Fails if the member does not respond within 60 s, or responds with an error status.
    pub fn post(&self, path: &str, request: &serde_json::Value) -> io::Result<()> {
        let agent: ureq::Agent =
            ureq::Agent::config_builder().proxy(None).timeout_global(Some(START_TIMEOUT)).build().into();
        let url = format!("http://{}/v3/{path}", self.endpoint(0));
        agent.post(&url).send(request.to_string()).map(drop).map_err(io::Error::other)
    }

    /// Kills a member with SIGKILL.
    pub fn kill(&mut self, index: usize) {
        if let Some(mut process) = self.members[index].process.take() {
            // SIGKILL also terminates a stopped process.
            let _ = process.kill();
            let _ = process.wait();
        }
    }

    /// Stops a member with SIGSTOP, or resumes it with SIGCONT.
    pub fn set_stopped(&self, index: usize, stopped: bool) {
        let signal = if stopped { Signal::STOP } else { Signal::CONT };
        let process = self.members[index].process.as_ref();
        if let Some(pid) = process.and_then(|process| Pid::from_raw(process.id() as i32)) {
            let _ = kill_process(pid, signal);
        }
    }
}

impl Drop for EtcdCluster {
    fn drop(&mut self) {
        for index in 0..self.members.len() {
            self.kill(index);
        }
    }
}
