//! Real etcd members to try things on: started, killed, stopped and continued as a test or `pollux-lab chaos` likes.
//!
//! Members are processes of Debian's `etcd-server`, each at a [`Site`]: on this machine, or in a network namespace where it
//! can be cut off. Invariant: everything that was started here is gone when the value is.
//!
//! Not here: what must hold meanwhile (whoever uses this says so).

use crate::etcd::EtcdPlace;
use rustix::process::{Pid, Signal, kill_process};
use std::fs::File;
use std::io;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

/// How long a member may take to answer after its start. Machines that test are busy.
const START_PATIENCE: Duration = Duration::from_secs(60);

/// Where a member runs.
#[derive(Clone, Debug)]
pub struct Site {
    /// What goes before its command: nothing, or `ip netns exec NAME`.
    pub wrapper: Vec<String>,
    /// Its address, which this process reaches.
    pub address: String,
}

impl Site {
    /// On this machine's loopback.
    #[must_use]
    pub fn local() -> Self {
        Self { wrapper: Vec::new(), address: "127.0.0.1".into() }
    }
}

#[derive(Debug)]
struct Member {
    site: Site,
    folder: PathBuf,
    /// For clients, for the other members, and for whoever asks how it is.
    ports: [u16; 3],
    process: Option<Child>,
}

/// An etcd of real members.
#[derive(Debug)]
pub struct EtcdTrial {
    members: Vec<Member>,
    /// Of this cluster and no other: members refuse those of another.
    token: String,
    certificates: Option<Certificates>,
}

/// What makes members speak TLS to their clients, and only to those that show a certificate. All are PEM files.
#[derive(Clone, Debug)]
pub struct Certificates {
    /// Vouches for members and clients.
    pub ca: PathBuf,
    /// The members' certificate, and its key.
    pub member: [PathBuf; 2],
}

/// Why there can be no etcd here; `None`: there can.
#[must_use]
pub fn obstacle() -> Option<String> {
    let found = Command::new("etcd").arg("--version").stdout(Stdio::null()).stderr(Stdio::null()).status();
    let is_there = found.is_ok_and(|status| status.success());
    (!is_there).then(|| "there is no etcd (Debian's package etcd-server; .ci/install-tools)".into())
}

/// Ports that nobody uses, as long as nobody takes them before they are.
fn ports() -> io::Result<[u16; 3]> {
    let bind = || TcpListener::bind("127.0.0.1:0");
    let listeners = [bind()?, bind()?, bind()?];
    let [a, b, c] = listeners.map(|listener| listener.local_addr().map(|address| address.port()));
    Ok([a?, b?, c?])
}

impl EtcdTrial {
    /// Starts a member at each site, with their files in `folder`, and waits until they answer.
    pub fn start(folder: &Path, sites: Vec<Site>) -> io::Result<Self> {
        Self::start_with(folder, sites, None)
    }

    /// The same; with `certificates` nobody else gets a word out of them.
    pub fn start_with(
        folder: &Path,
        sites: Vec<Site>,
        certificates: Option<Certificates>,
    ) -> io::Result<Self> {
        let members = sites.into_iter().enumerate().map(|(number, site)| {
            let folder = folder.join(format!("etcd{number}"));
            std::fs::create_dir_all(&folder)?;
            Ok(Member { site, folder, ports: ports()?, process: None })
        });
        let members = members.collect::<io::Result<Vec<_>>>()?;
        let token = format!("trial-{}", std::process::id());
        let mut trial = Self { members, token, certificates };
        for number in 0..trial.members.len() {
            trial.begin(number)?;
        }
        (0..trial.members.len()).try_for_each(|number| trial.await_answer(number))?;
        Ok(trial)
    }

    /// How to reach all members.
    #[must_use]
    pub fn place(&self, prefix: &str) -> EtcdPlace {
        let endpoints = (0..self.members.len()).map(|number| self.endpoint(number)).collect();
        EtcdPlace { endpoints, prefix: prefix.into(), ca: None, cert: None, user: None }
    }

    /// `HOST:PORT` of one member, for its clients.
    #[must_use]
    pub fn endpoint(&self, number: usize) -> String {
        format!("{}:{}", self.members[number].site.address, self.members[number].ports[0])
    }

    /// The folder of a member's data.
    #[must_use]
    pub fn data(&self, number: usize) -> PathBuf {
        self.members[number].folder.join("data")
    }

    /// A cluster of another name from the next start on, as after a restore.
    pub fn set_token(&mut self, token: &str) {
        self.token = token.into();
    }

    /// `NAME=URL` of every member, as etcd and its tools want it.
    #[must_use]
    pub fn initial_cluster(&self) -> String {
        let peer = |(number, member): (usize, &Member)| {
            format!("m{number}=http://{}:{}", member.site.address, member.ports[1])
        };
        self.members.iter().enumerate().map(peer).collect::<Vec<_>>().join(",")
    }

    /// Starts a member that is not running, without waiting for it.
    pub fn begin(&mut self, number: usize) -> io::Result<()> {
        let cluster = self.initial_cluster();
        let member = &self.members[number];
        let url = |port| format!("http://{}:{port}", member.site.address);
        let [mut client, peer, health] = member.ports.map(url);
        let log = File::options().create(true).append(true).open(member.folder.join("log"))?;
        let words = member.site.wrapper.iter().map(String::as_str).chain(["etcd"]).collect::<Vec<_>>();
        let mut command = Command::new(words[0]);
        command
            .args(&words[1..])
            .args(["--name", &format!("m{number}"), "--data-dir"])
            .arg(self.data(number));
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
        self.members[number].process = Some(process);
        Ok(())
    }

    /// Waits until a member answers.
    pub fn await_answer(&self, number: usize) -> io::Result<()> {
        let member = &self.members[number];
        let url = format!("http://{}:{}/health", member.site.address, member.ports[2]);
        let agent: ureq::Agent = ureq::Agent::config_builder()
            .proxy(None)
            .http_status_as_error(false)
            .timeout_global(Some(Duration::from_secs(6)))
            .build()
            .into();
        let begun = Instant::now();
        while begun.elapsed() < START_PATIENCE {
            let health = agent.get(&url).call().and_then(|mut answer| answer.body_mut().read_to_string());
            if health.is_ok_and(|health| health.contains(r#""health":"true""#)) {
                return Ok(());
            }
            std::thread::sleep(Duration::from_millis(50));
        }
        let log = self.members[number].folder.join("log");
        let log = std::fs::read_to_string(log).unwrap_or_default();
        let last = log.lines().rev().take(5).collect::<Vec<_>>().join("\n");
        Err(io::Error::new(io::ErrorKind::TimedOut, format!("etcd member {number} does not answer:\n{last}")))
    }

    /// Whom the members have elected; `None`: nobody, as far as one tells.
    #[must_use]
    pub fn leader(&self) -> Option<usize> {
        let agent: ureq::Agent = ureq::Agent::config_builder()
            .proxy(None)
            .timeout_global(Some(Duration::from_millis(500)))
            .build()
            .into();
        (0..self.members.len()).find(|number| {
            let url = format!("http://{}/v3/maintenance/status", self.endpoint(*number));
            let answer = agent.post(&url).send("{}").and_then(|mut answer| answer.body_mut().read_to_vec());
            let status = answer.ok().and_then(|body| serde_json::from_slice::<serde_json::Value>(&body).ok());
            status.is_some_and(|status| {
                status["leader"].is_string() && status["leader"] == status["header"]["member_id"]
            })
        })
    }

    /// `kill -9`.
    pub fn kill(&mut self, number: usize) {
        if let Some(mut process) = self.members[number].process.take() {
            // A stopped process dies of it, too.
            let _ = process.kill();
            let _ = process.wait();
        }
    }

    /// Stops a member where it is, or lets it go on.
    pub fn set_stopped(&self, number: usize, stopped: bool) {
        let signal = if stopped { Signal::STOP } else { Signal::CONT };
        let process = self.members[number].process.as_ref();
        if let Some(pid) = process.and_then(|process| Pid::from_raw(process.id() as i32)) {
            let _ = kill_process(pid, signal);
        }
    }
}

impl Drop for EtcdTrial {
    fn drop(&mut self) {
        (0..self.members.len()).for_each(|number| self.kill(number));
    }
}
