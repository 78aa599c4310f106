//! The table of connections in `docs/explanation/guarantees.md`. Each test checks all of its columns for some of its rows.
//! The clients and the outside server are in the hub.

use super::containment::open_from;
use super::gateway::{Session, primary_of, run_service};
use crate::common::cluster::{Cluster, HUB, bridged_network, signal_process};
use crate::common::{Signal, TINY_VM, build_root, eventually, postgres, rounds};
use pollux_api::HostName;
use pollux_testbed::{HostNetwork, LocalCluster};
use std::io::{BufRead, BufReader, Write};
use std::net::{IpAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

const FLOATING: &str = "10.79.0.50";
const OUTSIDE: &str = "10.79.0.4";
const WORKLOADS: [&str; 3] = ["web", "db", "floating"];

/// Serves `count` like `service.c`. Returns the address of each client.
fn start_outside_server(network: &HostNetwork) -> Receiver<IpAddr> {
    let listener = network.run_in(HUB, || Ok(TcpListener::bind((OUTSIDE, 7000))?)).expect("listen in the hub");
    let (sender, clients) = channel();
    std::thread::spawn(move || {
        while let Ok((client, address)) = listener.accept()
            && sender.send(address.ip()).is_ok()
        {
            std::thread::spawn(move || {
                let requests = BufReader::new(&client).lines().map_while(Result::ok);
                (1..).zip(requests).try_for_each(|(count, _)| (&client).write_all(format!("{count}\n").as_bytes()))
            });
        }
    });
    clients
}

/// Three workloads, and a connection of each kind.
struct Connections {
    cluster: Cluster,
    network: Arc<HostNetwork>,
    outside_clients: Receiver<IpAddr>,
    /// The host that has the sockets of `published` and of the connection that `web` has opened for `outbound`.
    socket_host: usize,
    published: Session,
    outbound: Session,
    /// Its `call` is a connection from `web` to `db`.
    between_workloads: Session,
    /// Its `call` is a connection from the floating address to the outside.
    floating: Session,
}

impl Connections {
    fn open(name: &str) -> Self {
        pollux_testing::require!(root, "ip");
        let network = bridged_network(name);
        let outside_clients = start_outside_server(&network);
        let cluster = Cluster::in_namespaces(&network, &["--bridge", "br0"]);
        run_service(&cluster, 0, "web", "-m 256M -p 80:7000");
        run_service(&cluster, 1, "db", "-m 256M");
        run_service(&cluster, 2, "floating", &format!("-m 256M --ip {FLOATING}/24 --gateway {OUTSIDE}"));
        let socket_host = primary_of(&cluster, "web");
        let open = |host| open_from(&network, HUB, &cluster.published(host, 80).to_string());
        let mut connections = Self {
            published: open(socket_host),
            outbound: open((socket_host + 1) % HUB),
            between_workloads: open((socket_host + 1) % HUB),
            floating: open_from(&network, HUB, &format!("{FLOATING}:7000")),
            cluster,
            network,
            outside_clients,
            socket_host,
        };
        connections.check_all();
        assert_eq!(connections.outside_clients.recv(), Ok(HostNetwork::service_ip(socket_host).into()));
        assert_eq!(connections.outside_clients.recv(), Ok(FLOATING.parse().unwrap()));
        connections
    }

    fn check_all(&mut self) {
        self.published.check();
        self.outbound.check_call(OUTSIDE);
        self.check_independent();
    }

    /// Checks the connections that have no socket on `socket_host`.
    fn check_independent(&mut self) {
        self.between_workloads.check_call("db");
        self.floating.check_call(OUTSIDE);
    }

    /// Checks that the workload learns of the end of its outbound connection, without sending on it.
    fn check_end_of_socket_host(&mut self, end: impl FnOnce(&Cluster, usize)) {
        assert_eq!(self.outbound.request("wait").as_deref(), Some("waiting"));
        end(&self.cluster, self.socket_host);
        assert_eq!(self.outbound.receive().as_deref(), Some("lost"));
        self.check_independent();
    }

    fn wait_until_protected(&self) {
        for name in WORKLOADS {
            primary_of(&self.cluster, name);
        }
    }

    /// The host at which no test has a connection.
    fn spare_host(&self) -> usize {
        (self.socket_host + 2) % HUB
    }

    fn migrate_web_to(&self, host: usize) {
        self.cluster.run_ok(host, &["migrate", "web", "--to", &host_name(host).0]);
    }

    fn kill_gateway(&self, host: usize) {
        let pid = std::fs::read_to_string(self.cluster.host_dir(host).join("network/pid")).expect("read the file");
        signal_process(pid.parse().expect("the file has a process ID"), Signal::KILL);
    }
}

fn host_name(host: usize) -> HostName {
    LocalCluster::host_name(host)
}

fn reboot(cluster: &Cluster, host: usize) {
    cluster.run_ok(host, &["serve", "daemon", "--shutdown"]);
    cluster.power_off(&[host]).expect("power the host off");
    cluster.power_on(host).expect("power the host on");
    eventually("the daemon starts", || cluster.start_daemon(host).ok());
}

#[test]
#[ignore = "needs root and iproute2"]
fn every_connection_survives_moves_and_the_end_of_other_hosts() {
    let mut connections = Connections::open("moves");
    for _ in 0..rounds(1) {
        for command in ["switchover", "test-failover"] {
            for name in WORKLOADS {
                connections.cluster.run_ok(0, &[command, name]);
                connections.check_all();
            }
        }
    }
    for host in 0..HUB {
        connections.cluster.run_ok(host, &["serve", "daemon", "--stop"]);
        connections.check_all();
        eventually("the daemon starts", || connections.cluster.start_daemon(host).ok());
    }
    let spare = connections.spare_host();
    connections.wait_until_protected();
    connections.migrate_web_to(spare);
    connections.kill_gateway(spare);
    connections.check_all();
    reboot(&connections.cluster, spare);
    connections.check_all();
    connections.wait_until_protected();
    connections.migrate_web_to(spare);
    connections.wait_until_protected();
    connections.cluster.power_off(&[spare]).expect("power the host off");
    connections.check_all();
    connections.published.check_bulk();
}

#[test]
#[ignore = "needs root and iproute2"]
fn drain_keeps_and_shows_the_connections_of_its_host_and_a_shutdown_resets_them() {
    let mut connections = Connections::open("drain");
    let host = connections.socket_host;
    let name = host_name(host).0;
    let cluster = &connections.cluster;
    cluster.run_ok(host, &["api", "listen", "127.0.0.1:7900"]);
    let readiness = |cluster: &Cluster| {
        let mut command = std::process::Command::new("ip");
        command.args(&cluster.network().unwrap().exec_prefix(host)[1..]);
        command.args([
            "curl",
            "--insecure",
            "--silent",
            "--write-out",
            "%{http_code}",
            "https://127.0.0.1:7900/readyz",
        ]);
        String::from_utf8(command.output().expect("run curl").stdout).expect("the output is text")
    };
    assert_eq!(readiness(cluster), "ready\n200");

    let output = cluster.run_ok(connections.spare_host(), &["cluster", "drain", &name]);
    assert!(output.contains(&format!("1 from {OUTSIDE} to web, port 7000")), "{output}");
    assert!(output.contains(&format!("1 from web to {OUTSIDE}, port 7000")), "{output}");
    assert_eq!(readiness(cluster), "draining\n503");
    let address = cluster.published(host, 80);
    assert!(connections.network.run_in(HUB, || Ok(TcpStream::connect(address)?)).is_err());
    let error = cluster.run_expect_err(host, &["cluster", "drain", &name, "--wait-for-connections", "1s"]);
    assert!(error.message.contains("1 inbound and 1 outbound"), "{error:?}");
    cluster.run_ok(host, &["cluster", "drain", &name, "--undo"]);
    open_from(&connections.network, HUB, &address.to_string()).check();
    connections.check_all();

    connections.check_end_of_socket_host(reboot);
    assert_eq!(connections.published.receive(), None);
    let output = connections.cluster.run_ok(host, &["cluster", "drain", &name, "--wait-for-connections", "1m"]);
    assert!(output.contains("no connections"), "{output}");
}

#[test]
#[ignore = "needs root and iproute2"]
fn crash_of_a_gateway_ends_only_its_own_connections_and_a_restart_all() {
    let mut connections = Connections::open("crash");
    connections.migrate_web_to(connections.spare_host());
    assert_eq!(connections.outbound.request("wait").as_deref(), Some("waiting"));
    connections.kill_gateway(connections.socket_host);
    assert_eq!(connections.outbound.receive().as_deref(), Some("lost"));
    assert_eq!(connections.published.receive(), None);
    connections.check_independent();

    connections.cluster.run_ok(0, &["restart", "db"]);
    assert_eq!(connections.between_workloads.request("call db").as_deref(), Some("lost"));
    for name in ["web", "floating"] {
        connections.cluster.run_ok(0, &["restart", name]);
    }
    assert_eq!([connections.outbound.request("count"), connections.floating.request("count")], [None, None]);
}

#[test]
#[ignore = "needs root and iproute2"]
fn loss_of_a_host_ends_only_its_own_connections() {
    let mut connections = Connections::open("loss");
    connections.wait_until_protected();
    connections.check_end_of_socket_host(|cluster, host| cluster.power_off(&[host]).expect("power the host off"));
    connections.cluster.power_on(connections.socket_host).expect("power the host on");
    assert_eq!(connections.published.request("count"), None);
}

#[test]
#[ignore = "needs root and iproute2"]
fn floating_address_keeps_its_connections_through_reboots_of_all_hosts() {
    let mut connections = Connections::open("reboots");
    for host in (0..HUB).cycle().take(HUB * rounds(1) as usize) {
        reboot(&connections.cluster, host);
        connections.floating.check_call(OUTSIDE);
    }
    for name in WORKLOADS {
        let info = connections.cluster.wait_protected(name).expect("the workload becomes protected");
        assert_eq!((info.restarts, info.runs.len()), (0, 0), "{name}");
    }
}

#[test]
#[ignore = "needs root and iproute2"]
fn guest_sees_its_clients_address_at_every_host() {
    pollux_testing::require!(root, "ip");
    let network = bridged_network("peer");
    let cluster = Cluster::in_namespaces(&network, &[]);
    // The embedded guest has no DHCP client, so it must be the first workload.
    cluster.run_detached(0, &[&["--name", "vm", "-p", "81:7000/udp"][..], &TINY_VM].concat()).expect("start the VM");
    run_service(&cluster, 0, "web", "-m 256M -p 80:7000");
    let mut sessions = [0, 1, 2].map(|host| open_from(&network, HUB, &cluster.published(host, 80).to_string()));
    let udp = network.run_in(HUB, || Ok(UdpSocket::bind((OUTSIDE, 0))?)).expect("bind a port");
    udp.set_read_timeout(Some(Duration::from_millis(200))).expect("set a timeout");
    for _ in 0..2 {
        for (host, session) in sessions.iter_mut().enumerate() {
            assert_eq!(session.request("peer").as_deref(), Some(OUTSIDE));
            session.check_bulk();
            // One socket uses every host, and the response comes from the one that it has used last.
            let server = cluster.published(host, 81);
            eventually("the VM responds", || {
                udp.send_to(b"GET 1 1", server).ok()?;
                udp.recv_from(&mut [0; 64]).ok().filter(|(_, sender)| *sender == server)
            });
        }
        for name in ["vm", "web"] {
            cluster.run_ok(0, &["switchover", name]);
        }
    }
}

/// The balancer moves a primary with the same task as `migrate`.
#[test]
#[ignore = "needs root, iproute2, PostgreSQL and Debian packages"]
fn soak_session_with_an_outside_postgresql_survives_moves_and_reboots() {
    pollux_testing::require!(root, "ip", "psql", "setpriv");
    let root = build_root("postgresql", &[]).display().to_string();
    let network = bridged_network("outside");
    let cluster = Cluster::in_namespaces(&network, &["--bridge", "br0"]);
    let data = tempfile::tempdir().expect("create a temporary directory");
    std::os::unix::fs::chown(&data, Some(65534), None).expect("change the owner");
    let script = postgres::SCRIPT.replace("/data", &data.path().display().to_string());
    let mut server = cluster.helper_command("setpriv");
    server.args(["--reuid=65534", "--regid=65534", "--clear-groups", "bash", "-ec", &script]).current_dir("/");
    let _server = crate::common::Process { child: server.spawn().expect("start PostgreSQL"), log: Default::default() };
    let mut observer = postgres::Session::open(&network.exec_prefix(HUB), ([10, 79, 0, 4], 5432).into(), data.path());
    observer.query("create table t (client text, backend int); select 1");
    let mut check = |name: &str| {
        let sql = format!("select count(*), count(distinct backend) from t where client = '{name}'");
        let before = observer.query(&sql);
        let after =
            eventually("the session continues", || observer.query(&sql).filter(|now| Some(now) != before.as_ref()));
        assert!(after.ends_with("|1"), "{after}");
    };
    let start = |name: &str, flags: &[&str]| {
        let insert = format!("insert into t values ('{name}', pg_backend_pid()) \\watch 0.02");
        let script =
            format!("/usr/lib/postgresql/*/bin/psql -Xq -h {OUTSIDE} -U postgres <<< \"{insert}\" > /dev/null");
        let args =
            [&["--name", name, "-m", "256M", "--rootfs", &root], flags, &["--", "bash", "-ec", &script]].concat();
        cluster.run_detached(0, &args).expect("start the client");
    };

    start("nat", &[]);
    check("nat");
    for round in 0..50 {
        let next = host_name((primary_of(&cluster, "nat") + 1) % HUB).0;
        let commands = [&["switchover", "nat"][..], &["migrate", "nat", "--to", &next], &["test-failover", "nat"]];
        cluster.run_ok(0, commands[round % commands.len()]);
        check("nat");
    }
    cluster.run_ok(0, &["rm", "--force", "nat"]);
    start("floating", &["--ip", &format!("{FLOATING}/24")]);
    check("floating");
    for host in (0..HUB).cycle().take(3 * HUB) {
        reboot(&cluster, host);
        check("floating");
    }
}
