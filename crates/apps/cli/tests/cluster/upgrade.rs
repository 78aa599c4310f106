//! Upgrades a cluster from the build of the commit in `tests/upgrade-base` to this one, and back, with the commands of
//! `docs/how-to/upgrade.md`. Each build then reads what the other has written or sent.

use super::gateway::{Session, primary_of, run_service};
use crate::common::cluster::{Cluster, signal_process};
use crate::common::{Signal, eventually, free_port, path_in, release_binary};
use pollux_api::{Endpoint, Request};
use pollux_testbed::{Layout, StoreKind};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::mpsc::{Receiver, Sender, TryRecvError, channel};
use std::thread::JoinHandle;

const PAGE: &str = include_str!("../../../../../docs/how-to/upgrade.md");
/// The page's functions for this cluster. Each host's program is a link.
const FUNCTIONS: &str = r#"
    on() {
        POLLUX_LOCAL_HOST=$work/$1 POLLUX_HOST_DIR=$work/$1 POLLUX_RUN_DIR=$work/$1.run "$links/$1" "${@:2}"
    }
    install_package() { ln -sf "$package" "$links/$1"; }
"#;
const HOSTS: [&str; 3] = ["host1", "host2", "host3"];
/// The host whose gateway the client uses.
const CLIENT_HOST: usize = 2;

fn base_build() -> PathBuf {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../.ci/base-build");
    let output = Command::new(script).stderr(std::process::Stdio::inherit()).output().expect("run the script");
    assert!(output.status.success(), "cannot build the earlier commit");
    String::from_utf8_lossy(&output.stdout).trim().into()
}

/// One connection that writes to the volume all the time, and checks each response.
struct Client {
    stop: Sender<()>,
    responses: Receiver<()>,
    thread: JoinHandle<u64>,
}

impl Client {
    fn start(port: u16) -> Self {
        let (stop, stopped) = channel();
        let (progress, responses) = channel();
        let thread = std::thread::spawn(move || {
            let mut session = Session::open(CLIENT_HOST, port);
            let mut writes = 0;
            while stopped.try_recv() == Err(TryRecvError::Empty) {
                writes += 1;
                session.check();
                assert_eq!(session.request("add"), Some(writes.to_string()));
                let _ = progress.send(());
            }
            writes
        });
        Self { stop, responses, thread }
    }

    fn wait_for_responses(&self) {
        while self.responses.try_recv().is_ok() {}
        assert_eq!(self.responses.iter().take(10).count(), 10, "the client has lost its connection");
    }

    /// Returns the number of writes.
    fn finish(self) -> u64 {
        drop(self.stop);
        self.thread.join().expect("every response is right")
    }
}

struct Installation {
    cluster: Cluster,
    links: tempfile::TempDir,
}

impl Installation {
    /// Starts three hosts and a witness with `pollux`.
    fn start(pollux: &Path) -> Self {
        let links = tempfile::tempdir().expect("create a temporary directory");
        let mut layout = Layout { store: StoreKind::Witness, ..Layout::loopback(pollux, HOSTS.len()) };
        for (host, name) in layout.hosts.iter_mut().zip(HOSTS) {
            host.pollux = links.path().join(name);
            std::os::unix::fs::symlink(pollux, &host.pollux).expect("create the link");
        }
        Self { cluster: Cluster::start_with(layout), links }
    }

    /// Installs `package` on each host in turn.
    fn upgrade_hosts(&self, package: &Path, client: &Client) {
        let definition =
            PAGE.split("```").find_map(|block| block.strip_prefix("sh\nupgrade()")).expect("find the block");
        for host in HOSTS {
            let mut bash = Command::new("bash");
            bash.arg("-euxc").arg(format!("{FUNCTIONS}upgrade(){definition}upgrade {host}"));
            bash.envs([("work", self.cluster.directory()), ("links", self.links.path()), ("package", package)]);
            let output = bash.output().expect("run bash");
            assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
            client.wait_for_responses();
        }
    }

    /// Makes each daemon replace its gateway, except for the one that has the client's connection.
    fn restart_gateways(&self) {
        for host in self.cluster.hosts().filter(|host| *host != CLIENT_HOST) {
            let gateway = Endpoint::new(&self.cluster.host_dir(host).join("network/gateway.sock"));
            let status = || gateway.query(Request::GatewayStatus).ok();
            let old = eventually("the gateway responds", status).pid;
            signal_process(old, Signal::KILL);
            eventually("a new gateway has its links", || status().filter(|new| new.pid != old && new.links.len() >= 2));
        }
    }

    /// Gives the workload the current runner of its hosts, and returns the digest.
    fn upgrade_runner(&self, client: &Client) -> String {
        let cluster = &self.cluster;
        let replicas = cluster.wait_for_primary_and_backup();
        let backup_pid = cluster.status(replicas[1]).pid;
        assert!(cluster.run_ok(0, &["status", "vm"]).contains("(old; "));
        let upgrade = cluster.run_json(0, &["runner", "upgrade", "vm"]);
        let runner = upgrade["to"].as_str().expect("the result has a digest");
        assert_ne!(upgrade["from"], runner);
        client.wait_for_responses();
        eventually("the backup has that runner", || {
            cluster.status(replicas[1]).runner.filter(|digest| digest == runner)
        });
        assert_eq!(cluster.status(replicas[1]).pid, backup_pid);
        cluster.run_ok(0, &["test-failover", "vm"]);
        client.wait_for_responses();
        runner.into()
    }
}

#[test]
#[ignore = "needs cargo, git and bash, and compiles an earlier commit"]
fn hosts_are_upgraded_one_by_one_under_load() {
    check_upgrade("");
}

#[test]
#[ignore = "needs cargo, git and bash, and compiles an earlier commit"]
fn soak_hosts_are_upgraded_under_a_workload_with_two_cpus() {
    check_upgrade(" --parallel-threads 2");
}

fn check_upgrade(flags: &str) {
    pollux_testing::require!("bash", "git");
    let base = base_build();
    let installation = Installation::start(&base);
    let cluster = &installation.cluster;
    let port = free_port();
    let volume = path_in(cluster.directory(), "data.img");
    run_service(cluster, 0, "vm", &format!("--memory 64M -p {port}:7000 -v {volume}:/data,size=16M{flags}"));
    let old = cluster.wait_protected("vm").ok().and_then(|info| info.runner).expect("the status names the runner");
    let client = Client::start(port);
    client.wait_for_responses();

    installation.upgrade_hosts(release_binary().as_ref(), &client);
    installation.restart_gateways();
    client.wait_for_responses();
    assert!(cluster.run_expect_err(0, &["runner", "rm", &old]).message.contains("vm uses it"));
    let new = installation.upgrade_runner(&client);

    installation.upgrade_hosts(&base, &client);
    check_import(cluster, &new);
    assert_eq!(installation.upgrade_runner(&client), old);
    let writes = client.finish();

    // The earlier build starts from the volume, the labels and the records that this one has written.
    cluster.run_ok(0, &["restart", "vm"]);
    let host = primary_of(cluster, "vm");
    let count = eventually("the service responds", || Session::open(host, port).request("add"));
    assert_eq!(count, (writes + 1).to_string());
}

/// A host that lacks the workload's `runner` gets a backup only after an import.
fn check_import(cluster: &Cluster, runner: &str) {
    let [primary, backup] = cluster.wait_for_primary_and_backup();
    let third = 3 - primary - backup;
    let file = |host| path_in(&cluster.host_dir(host), &format!("images/runners/{runner}"));
    std::fs::remove_file(file(third)).expect("remove the runner");
    let migrate = || cluster.run(primary, &["migrate", "vm", "--backup", "--to", HOSTS[third]]);
    let refusal = eventually("the migration is refused", || migrate().err());
    assert!(refusal.to_string().contains("runner"), "{refusal}");
    cluster.run_ok(third, &["runner", "import", &file(primary)]);
    eventually("the backup moves", || migrate().ok());
    assert_eq!(cluster.wait_for_primary_and_backup(), [primary, third]);
}
