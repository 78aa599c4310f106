//! Floating addresses on hosts in network namespaces. The clients are in the hub.

use super::gateway::{Session, primary_of, run_service, service_args};
use crate::common::cluster::{Cluster, HUB, bridged_network, host_network};
use crate::common::{ErrorCode, Process, TINY_VM, eventually, path_in};
use pollux_testbed::HostNetwork;
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, Stdio};

const FLOATING: &str = "--ip 10.79.0.50/24 --gateway 10.79.0.4";

/// Connects from the hub to `target`, which is `PROTOCOL/IP/PORT`, once `probe` gets a response.
fn connect(network: &HostNetwork, target: &str, probe: &str) -> (Session, Process) {
    // The reader ends with the shell, and the first attempts may come before the guest is up.
    let script = r#"until exec 3<> "/dev/$0" && echo "$1" >&3 && timeout 1 dd bs=512 count=1 <&3 > /dev/null; do sleep 0.1; done
        echo connected; setpriv --pdeathsig KILL cat <&3 & exec cat >&3"#;
    let mut command = Command::new("ip");
    command.args(&network.exec_prefix(HUB)[1..]).args(["bash", "-c", script, target, probe]);
    let mut child =
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().expect("run bash");
    let session = Session::new(child.stdout.take().unwrap(), child.stdin.take().unwrap());
    let process = Process { child, log: Default::default() };
    assert_eq!(session.receive().as_deref(), Some("connected"), "{target}");
    (session, process)
}

fn device_count(network: &HostNetwork, host: usize) -> usize {
    network.ip(host, "link").expect("run ip").lines().filter(|line| line.starts_with("px")).count()
}

/// Takes a native workload and a VM through a switchover, a killed replica and a power loss.
fn check_failovers(network: &HostNetwork, cluster: &Cluster) -> (Session, Process) {
    run_service(cluster, 0, "db", FLOATING);
    // The embedded guest has no DHCP client.
    let flags = ["--name", "vm", "--ip", "10.79.0.51/24", "--append", "ip=10.79.0.51"];
    cluster.run_detached(0, &[&flags[..], &TINY_VM].concat()).expect("start the VM");
    let (mut db, process) = connect(network, "tcp/10.79.0.50/7000", "name");
    let (mut vm, _process) = connect(network, "udp/10.79.0.51/7000", "GET 1 1");
    for step in 1..=3 {
        let [primary, _] = [primary_of(cluster, "db"), primary_of(cluster, "vm")];
        match step {
            1 => {
                for name in ["db", "vm"] {
                    _ = cluster.run_ok(0, &["switchover", name]);
                }
                assert!(
                    !network.ip(primary, "route").expect("run ip").contains("10.79.0.50"),
                    "a backup attracts nothing"
                );
            }
            2 => {
                for name in ["db", "vm"] {
                    _ = cluster.run_ok(0, &["test-failover", name]);
                }
            }
            _ => cluster.power_off(&[primary]).expect("power the host off"),
        }
        db.check();
        db.check_bulk();
        assert_ne!(primary_of(cluster, "db"), primary);
        primary_of(cluster, "vm");
        assert_eq!(vm.request(&format!("INC 2 {step}")), Some(format!("2 {step} {step}")));
    }
    (db, process)
}

#[test]
#[ignore = "needs root and iproute2"]
fn address_floats_on_a_bridge() {
    pollux_testing::require!(root, "ip", "setpriv");
    let network = bridged_network("bridge");
    let cluster = Cluster::in_namespaces(&network, &["--bridge", "br0"]);
    let (mut db, _process) = check_failovers(&network, &cluster);
    let primary = primary_of(&cluster, "db");
    let args = service_args(&cluster, "copy", FLOATING);
    assert_eq!(
        cluster.run_expect_err(primary, &Vec::from_iter(args.iter().map(String::as_str))).code,
        ErrorCode::AlreadyExists
    );

    cluster.run_ok(primary, &["stop", "--force", "vm"]);
    eventually("the VM's device is removed", || (device_count(&network, primary) == 1).then_some(()));
    for damage in ["set dev NAME nomaster", "set dev NAME down", "del dev NAME"] {
        let primary = primary_of(&cluster, "db");
        let spec = cluster.replica(primary, "db").spec().expect("query the replica");
        network
            .ip(primary, &format!("link {}", damage.replace("NAME", spec.nets[0].tap.as_ref().unwrap())))
            .expect("run ip");
        db.check();
    }
}

#[test]
#[ignore = "needs root and iproute2"]
fn bridge_keeps_the_mac_address_of_its_uplink() {
    pollux_testing::require!(root, "ip");
    let network = bridged_network("uplinkmac");
    // A bridge takes the lowest address of its ports, and a veth device gets a random one.
    let uplink_mac = |host: usize| format!("fe:ff:ff:ff:ff:0{host}");
    for host in 0..HUB {
        network.ip(host, &format!("link set dev eth1 address {}", uplink_mac(host))).expect("run ip");
    }
    let cluster = Cluster::in_namespaces(&network, &["--bridge", "br0"]);
    run_service(&cluster, 0, "vm", FLOATING);
    for host in cluster.wait_for_primary_and_backup() {
        assert_eq!(device_count(&network, host), 1);
        let bridge = network.ip(host, "link show dev br0").expect("run ip");
        assert!(bridge.contains(&uplink_mac(host)), "{bridge}");
    }
}

#[test]
#[ignore = "needs root and iproute2"]
fn address_floats_on_macvtap_devices() {
    pollux_testing::require!(root, "ip", "setpriv");
    let network = host_network("macvtap");
    let cluster = Cluster::in_namespaces(&network, &["--interface", "eth1"]);
    check_failovers(&network, &cluster);
    // A host must not answer ARP requests through the device of a replica that has exited.
    let links = network.ip(primary_of(&cluster, "db"), "link").expect("run ip");
    let devices = Vec::from_iter(links.lines().filter(|line| line.starts_with("px")));
    assert!(!devices.is_empty() && devices.iter().all(|line| line.contains("NOARP")), "{links}");
}

#[test]
#[ignore = "needs root and iproute2"]
fn uplink_is_detected_or_set_after_the_host_has_joined() {
    pollux_testing::require!(root, "ip", "setpriv");
    let network = host_network("detect");
    network.add_bridge(1).expect("create the bridge");
    // The third host has two devices in the clients' network.
    network.ip(2, "link add spare type bridge\naddress add 10.79.0.99/24 dev spare").expect("run ip");
    let cluster = Cluster::in_namespaces(&network, &[]);
    run_service(&cluster, 0, "vm", &format!("{FLOATING} --prefer host2"));
    assert_eq!(cluster.wait_for_primary_and_backup(), [0, 1]);
    let (mut session, _process) = connect(&network, "tcp/10.79.0.50/7000", "name");
    cluster.run_ok(0, &["switchover", "vm"]);
    session.check();

    let migrate = ["migrate", "vm", "--to", "host3"];
    let error = cluster.run_expect_err(0, &migrate);
    assert!(error.message.contains("run `pollux cluster set --interface DEVICE` on host3"), "{error:?}");
    cluster.run_ok(2, &["cluster", "set", "--interface", "eth1"]);
    eventually("the host is eligible again", || cluster.run(0, &migrate).ok());
    assert_eq!(primary_of(&cluster, "vm"), 2);
    session.check();

    // The running replica keeps its macvtap device, and the next daemon still removes that.
    cluster.run_ok(2, &["cluster", "set", "--routed", "eth0"]);
    session.check();
    cluster.run_ok(2, &["stop", "--force", "vm"]);
    eventually("the devices are removed", || (0..HUB).all(|host| device_count(&network, host) == 0).then_some(()));
}

#[test]
#[ignore = "needs root and iproute2"]
fn routed_address_floats_and_the_hook_runs_on_each_new_primary() {
    pollux_testing::require!(root, "ip", "setpriv");
    let network = host_network("routed");
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let [hook, log, broken] = ["hook", "hook.log", "hook.broken"].map(|name| path_in(dir.path(), name));
    let script = r#"[ ! -e "$0.broken" ] && echo $POLLUX_WORKLOAD $POLLUX_ADDRESS $POLLUX_GENERATION >> "$0.log""#;
    std::fs::write(&hook, format!("#!/bin/sh\n{script}\n")).unwrap();
    std::fs::set_permissions(&hook, PermissionsExt::from_mode(0o755)).unwrap();
    let cluster = Cluster::in_namespaces(&network, &["--routed", "eth1", "--address-hook", &hook]);
    let (mut db, _process) = check_failovers(&network, &cluster);
    let runs = || std::fs::read_to_string(&log).expect("the hook has run").matches("db 10.79.0.50 ").count();
    assert_eq!(runs(), 4);

    std::fs::write(&broken, "").unwrap();
    cluster.run_ok(primary_of(&cluster, "db"), &["switchover", "--no-wait", "db"]);
    let has_error =
        |host: &usize| cluster.replica(*host, "db").status().is_ok_and(|status| status.devices.hook_error.is_some());
    let primary = eventually("the failure is reported", || (0..HUB).find(has_error));
    let cause = || cluster.client(primary).workload("db").and_then(|db| db.info()).map(|info| info.diagnosis.cause);
    eventually("the workload is degraded", || cause().ok().filter(|cause| cause.contains("address hook")));
    std::fs::remove_file(&broken).unwrap();
    eventually("the hook is run again", || (runs() == 5 && !has_error(&primary)).then_some(()));
    // The client must find the address again, although the backup's host has a device for it too.
    network.ip(HUB, "neigh flush dev eth1").expect("run ip");
    db.check();
}

#[test]
#[ignore = "needs root and iproute2"]
fn unplugged_tap_is_reported_and_the_primary_hands_over() {
    pollux_testing::require!(root, "ip", "setpriv");
    let network = bridged_network("tap");
    for host in [0, 2] {
        network.ip(host, "tuntap add dev tap0 mode tap").expect("run ip");
        network.ip(host, "link set tap0 master br0 up").expect("run ip");
    }
    let cluster = Cluster::in_namespaces(&network, &[]);
    run_service(&cluster, 0, "vm", &format!("--net tap=tap0 {FLOATING} --prefer host2,host3"));
    assert_eq!(cluster.wait_for_primary_and_backup(), [0, 2], "host2 has no TAP device");
    assert!(!network.ip(1, "link").expect("run ip").contains("tap0"));
    let (mut session, _process) = connect(&network, "tcp/10.79.0.50/7000", "name");
    for (host, link, [fault, repair]) in [
        (2, "tap0", ["down", "up"]),
        (2, "tap0", ["nomaster", "master br0"]),
        (2, "br0", ["down", "up"]),
        (2, "eth1", ["nomaster", "master br0"]),
        (HUB, "eth1-2", ["down", "up"]),
    ] {
        for (change, down) in [(fault, &[1][..]), (repair, &[])] {
            network.ip(host, &format!("link set {link} {change}")).expect("run ip");
            eventually(&format!("the backup sees {link} {change}"), || {
                (cluster.status(2).devices.nets_down == down).then_some(())
            });
        }
    }
    network.ip(0, "link set tap0 down").expect("run ip");
    session.check();
    assert!(cluster.status(2).role.is_primary());
}

#[test]
#[ignore = "needs root and iproute2"]
fn floating_address_drops_packets_with_a_source_on_the_cluster_network() {
    pollux_testing::require!(root, "ip");
    let network = bridged_network("forged");
    let cluster = Cluster::in_namespaces(&network, &["--bridge", "br0"]);
    let args = format!("run -d --name vm --no-protect --net cluster {FLOATING} -- tail -f /dev/null");
    cluster.run_ok(0, &Vec::from_iter(args.split(' ')));
    // The refused connection shows that the guest is reachable.
    let script = r#"ip address add 10.0.2.99/32 dev lo
        until (: < /dev/tcp/10.79.0.50/9) 2>&1 | grep -q refused; do sleep 0.1; done
        device=$(ip route get 10.79.0.50 | grep -o 'dev [^ ]*')
        for source in 10.0.2.99 10.0.2.99 10.79.0.4; do
            ip route replace 10.79.0.50 $device src $source
            echo > /dev/udp/10.79.0.50/9
        done"#;
    let mut command = Command::new("ip");
    command.args(&network.exec_prefix(HUB)[1..]).args(["timeout", "60", "bash", "-ec", script]).env("LC_ALL", "C");
    assert!(command.status().expect("run bash").success());
    let refused = eventually("the guest has refused a datagram", || {
        let counters = cluster.run_ok(0, &["exec", "vm", "tail", "/proc/net/snmp"]);
        let values = counters.lines().rfind(|line| line.starts_with("Udp: "))?;
        values.split(' ').nth(2)?.parse::<u32>().ok().filter(|count| *count > 0)
    });
    assert_eq!(refused, 1);
}
