//! Services that run through failures with Debian's configuration and users. Only the
//! listening address, accounts and test data are added.

use super::connection::Connection;
use super::load::wait_for;
use super::services::{HTTP, Service, increment_in_postgres, log_in_to_postgres, request_number};
use super::{ServiceTest, check_failover, release_host, run_services};
use crate::common::{rounds, run_ok, store, strings, wait_paired};
use rustix::process::Signal;
use std::time::Duration;

/// The packages that the scripts use.
const TOOLS: &str = "gosu,socat,tini";
// Services share a root where they can, which saves builds.
const SYSTEM: &str = "unbound,dns-root-data,bind9-dnsutils,postfix,openssh-server,sudo,libcap2-bin";
const SERVERS: &str = "exim4-daemon-light,dovecot-imapd,squid,varnish,lighttpd,knot,knot-dnsutils,vsftpd,curl,procps";

/// A service whose own client runs inside the workload. See `installed/serve.sh`.
macro_rules! with_client {
    ($name:literal, $title:literal, $packages:expr) => {
        Service {
            name: $name,
            title: $title,
            packages: $packages,
            user: "0:0",
            script: concat!(include_str!(concat!("installed/", $name, ".sh")), include_str!("installed/serve.sh")),
            increment: |connection| request_number(connection, "\n"),
            min_responses: 15,
            ..HTTP
        }
    };
}

const MARIADB: Service = Service {
    name: "mariadb",
    title: "MariaDB",
    packages: "mariadb-server",
    user: "0:0",
    script: include_str!("installed/mariadb.sh"),
    handshake: Connection::log_in_to_mariadb,
    increment: |connection| connection.update_in_mariadb("update test.n set n = last_insert_id(n + 1)"),
    ..HTTP
};

const POSTGRESQL: Service = Service {
    name: "postgresql",
    title: "PostgreSQL",
    packages: "postgresql",
    user: "0:0",
    script: include_str!("installed/postgresql.sh"),
    handshake: log_in_to_postgres,
    increment: increment_in_postgres,
    ..HTTP
};

const SERVICES: &[Service] = &[
    MARIADB,
    with_client!("rabbitmq", "RabbitMQ", "rabbitmq-server,amqp-tools"),
    with_client!("unbound", "Unbound", SYSTEM),
    with_client!("postfix", "Postfix, with a user's `sendmail`", SYSTEM),
    with_client!("openssh", "OpenSSH, with `sudo` and a file capability", SYSTEM),
    with_client!("dovecot", "Exim and Dovecot", SERVERS),
    with_client!("varnish", "Squid, Varnish and lighttpd in a chain", SERVERS),
    with_client!("knot", "Knot DNS, with zone updates", SERVERS),
    with_client!("vsftpd", "vsftpd", SERVERS),
];

#[test]
#[ignore = "needs Debian packages"]
fn soak_installed_services_survive_a_failover() {
    run_services(SERVICES.iter(), TOOLS, check_failover);
}

#[test]
#[ignore = "needs Debian packages"]
fn soak_mariadb_keeps_its_commits_when_both_replicas_are_killed() {
    run_services([&MARIADB].into_iter(), TOOLS, |test_case| check_durability(test_case, "/var/lib/mysql"));
}

#[test]
#[ignore = "needs Debian packages"]
fn soak_postgresql_keeps_its_commits_when_both_replicas_are_killed() {
    run_services([&POSTGRESQL].into_iter(), TOOLS, |test_case| check_durability(test_case, "/var/lib/postgresql"));
}

/// Repeatedly kills both replicas while a client commits, and restarts the workload from the primary's volume, which
/// holds the directory `data`. Returns the table row.
fn check_durability(test_case: &ServiceTest<'_>, data: &str) -> String {
    let service = test_case.service;
    let dir = test_case.dir;
    let kills = rounds(5);
    let flags = |name| {
        let volume = format!("{}.img:{data},size=1G", test_case.path(name));
        [strings(&["--volume", &volume]), test_case.flags(name, 0)].concat()
    };
    run_ok(dir, &["volume", "create", &test_case.path("vm.img"), "--size", "1G"]);
    let (_switch, address) = test_case.start_switch();
    let mut acknowledged = 0;
    for round in 0..=kills {
        let (backup, listen) = release_host().start_backup(dir, "backup", &flags("backup"));
        let mut primary = release_host().start_primary(dir, &listen, &flags("vm"));
        wait_paired(dir);
        let (mut connection, first) = wait_for("the service responds", || {
            assert!(primary.is_running(), "the service has exited");
            let mut connection = Connection::open(address)?;
            (service.handshake)(&mut connection)?;
            (service.increment)(&mut connection).map(|first| (connection, first))
        });
        // The commit that was in progress at the kill may have become durable.
        assert!((1..=2).contains(&first.wrapping_sub(acknowledged)), "kill {round}: {first} follows {acknowledged}");
        if round == kills {
            break;
        }
        acknowledged = first;
        let interrupt = connection.interrupter();
        std::thread::scope(|scope| {
            scope.spawn(|| {
                // The delay varies, so that kills hit different phases of the volume's periodic write-back.
                std::thread::sleep(Duration::from_millis(500 + round * 1370 % 5000));
                assert!(crate::common::status(dir, "vm").is_ok_and(|status| status.role == pollux_api::Role::Primary));
                // In the other order, the backup could take over and become the last primary.
                backup.signal(Signal::KILL);
                primary.signal(Signal::KILL);
                std::thread::sleep(Duration::from_millis(200));
                drop(interrupt);
            });
            while let Some(count) = (service.increment)(&mut connection) {
                acknowledged += 1;
                assert_eq!(count, acknowledged);
            }
        });
        drop((backup, primary));
        run_ok(dir, &["cluster", "store", "forget", "vm", "--store", &store(dir)]);
    }
    format!("{kills} kills | {acknowledged} commits")
}
