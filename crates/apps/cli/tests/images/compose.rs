//! `pollux compose` on a cluster. `crates/apps/compose/tests` covers the parser.

use super::cluster::import_service;
use super::mounts::import_shell;
use super::*;
use crate::cluster::gateway::{Session, primary_of};
use crate::common::cluster::{Cluster, HUB, bridged_network};
use crate::common::free_port;
use crate::common::{Signal, build_root, eventually};
use pollux_api::ReplicaRequest;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// With an argument, the program exits at once with status 0.
const FILE: &str = "
name: shop
x-pollux: { volume-size: 16M }
services:
  web:
    image: vm:1
    ports: ['${PORT}:7000']
    hostname: front
    environment: { MESSAGE: '${MESSAGE:-hello}' }
    volumes: ['./conf:/etc/app:ro', './version:/version', './seed:/data']
    secrets: [key, { source: key, target: same }]
    depends_on: { db: { condition: service_healthy }, setup: { condition: service_completed_successfully } }
  db:
    image: vm:1
    ports: ['${DB_PORT}:7000']
    restart: always
    healthcheck: { interval: 300ms, start_period: 1m }
    volumes: ['rows:/data']
  setup:
    image: vm:1
    command: check
    healthcheck: { disable: true }
volumes: { rows: }
secrets: { key: { file: key.txt } }
";

#[test]
fn project_keeps_its_names_and_its_data_through_a_failover_and_down() {
    let cluster = Cluster::start(3);
    let user = User::new();
    let [port, db_port] = [(); 2].map(|()| free_port());
    import_service(&user, "1");
    let files =
        [("conf/a", "first"), ("version", "mine"), ("seed/n", "..."), ("key.txt", "key"), ("compose.yaml", FILE)];
    for (name, content) in files.iter() {
        _ = user.write(name, content);
    }
    user.write(".env", format!("PORT={port}\nDB_PORT={db_port}"));
    let run = |host, args: &str| user.run_on(&cluster, host, args);
    let responses = |port, requests: &[&str]| {
        let mut session = Session::open(2, port);
        Vec::from_iter(requests.iter().map(|request| session.request(request).expect("the service responds")))
    };
    // A workload of this name that is no part of the project must not get the project's requests.
    crate::cluster::gateway::run_service(&cluster, 0, "db", "--no-protect");
    cluster.run_ok(0, &["stop", "--force", "db"]);
    assert!(run(0, "compose up -d").contains("seed cannot follow the workload to another host"));
    let requests = ["name", "env MESSAGE", "cat /etc/app/a", "cat /version", "cat /run/secrets/key", "add"];
    assert_eq!(responses(port, &requests), ["front", "hello", "first", "mine", "key", "4"]);
    assert_eq!(responses(db_port, &["add"]), ["1"]);
    assert!(run(1, "compose logs").contains("web   | started"));
    assert_eq!(run(1, "--json compose ps --all").lines().count(), 3);

    let lost = primary_of(&cluster, "shop-db");
    let mut web = Session::open((lost + 1) % 3, port);
    web.check_call("db");
    cluster.signal(lost, Signal::KILL);
    web.check_call("db");
    cluster.restart(lost);
    // Nothing has changed, so nothing restarts.
    run(2, "compose up -d");
    web.check_call("db");

    // A workload outside the project does not reach its services.
    let outside_port = free_port();
    crate::cluster::gateway::run_service(&cluster, 0, "outside", &format!("--no-protect -p {outside_port}:7000"));
    assert_eq!(responses(outside_port, &["call shop-db.pollux.internal"]), ["lost"]);
    cluster.run_ok(0, &["rm", "--force", "outside"]);

    user.write("changed.yaml", FILE.replace("environment: {", "environment: { CRASH_AFTER: '1',"));
    let output = user.run_with(cluster.command(0), "compose -f changed.yaml up -d");
    let has_reverted = String::from_utf8_lossy(&output.stderr).contains("previous specification again");
    assert!(!output.status.success() && has_reverted, "{output:?}");

    assert!(run(2, "compose down -t 1s").contains("shop-db: removed"));
    user.write("conf/a", "second");
    run(1, "compose up -d");
    assert_eq!(
        [responses(port, &["cat /etc/app/a", "add"]), responses(db_port, &["add"])].concat(),
        ["second", "5", "2"]
    );

    // A refused change of one service keeps the old workload of another one.
    let renamed = FILE.replace("  setup:\n", "    container_name: renamed\n  setup:\n");
    user.write("compose.yaml", renamed.replace("hostname: front", "entrypoint: /absent"));
    user.fail_on(&cluster, 0, "compose up -d", "absent");
    assert!(run(0, "compose ps -q").contains("shop-db"));

    // A service keeps its volume under another name.
    user.write("compose.yaml", renamed);
    run(0, "compose up -d db");
    assert_eq!(responses(db_port, &["add"]), ["3"]);
    // Readers of the log leave room for the health check.
    let db = cluster.replica(primary_of(&cluster, "renamed"), "renamed");
    let readers =
        [(); 64].map(|()| db.open(ReplicaRequest::Logs { follow: true, container: None }).expect("open the log"));
    run(0, "compose exec -T db /service check");
    drop(readers);

    // The ports are taken, so the second project fails, and leaves nothing behind.
    assert!(!user.run_with(cluster.command(0), "compose -p other up -d").status.success());
    run(0, "compose down -t 1s --volumes --yes");
    assert_eq!(run(0, "--json ls").lines().count(), 1);
    // Docker deletes no directory of the host.
    let volumes = run(0, "volume ls -q");
    assert!(volumes.contains("shop_seed") && !volumes.contains("shop_rows"), "{volumes}");
}

const SHARING_FILE: &str = r#"
name: pair
services:
  writer:
    image: shell
    command: sh -c 'echo started; while :; do echo $$((n += 1)) > /share/next; mv /share/next /share/now; sleep 0.1; done'
    init: true
    volumes: ["./share:/share", "./conf:/etc/app"]
  reader:
    build: context
    command: sleep 1000
    init: true
    user: "7"
    volumes: ["./share:/share:ro"]
    configs: [message]
configs: { message: { content: hello } }
"#;

/// Stands for Docker: notes its arguments, and saves the image that the test has prepared.
const BUILDER: &str = "#!/bin/sh\necho \"$@\" >> builder.log\n[ $1 = build ] || cp shell.tar $3\n";

#[test]
#[ignore = "too slow for CI"]
fn soak_services_share_a_directory_and_get_edits_and_new_volumes_before_and_after_a_failover() {
    let cluster = Cluster::start(3);
    let mut user = User::new();
    import_shell(&user);
    let builder = user.write("docker-bin/docker", BUILDER);
    std::fs::set_permissions(&builder, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
    user.env.push(("POLLUX_BUILDER", builder.display().to_string()));
    user.write("conf/c", "first");
    let mut file = SHARING_FILE.to_owned();
    user.write("compose.yaml", &file);
    let run = |args: &str| user.run_on(&cluster, 2, &format!("compose {args}"));
    let counter = || {
        let output = user.run_with(cluster.command(2), "compose exec -T reader cat /share/now");
        String::from_utf8_lossy(&output.stdout).trim().parse::<u64>().ok()
    };
    let wait_for_writer = || {
        let first = eventually("the reader sees the file", counter);
        eventually("the reader sees a change", || counter().filter(|next| *next != first))
    };
    assert!(run("up -d").contains("run as the one workload pair-reader"));
    let calls = std::fs::read_to_string(user.dir().join("builder.log")).unwrap();
    assert!(
        calls.starts_with("build --platform=linux/amd64 --tag=pair-reader /") && calls.lines().count() == 2,
        "{calls}"
    );
    for round in ["before", "after"] {
        let count = wait_for_writer();
        if round == "after" {
            let lost = primary_of(&cluster, "pair-reader");
            cluster.signal(lost, Signal::KILL);
            cluster.restart(lost);
            assert_ne!(primary_of(&cluster, "pair-reader"), lost);
            assert!(wait_for_writer() > count);
        }
        user.fail_on(&cluster, 2, "compose exec -T -u 0 reader mv /share/now /share/other", "Read-only");
        assert_eq!(run("exec -T reader cat /message"), "hello");

        // The workload's own file stays beside the edited one.
        run(&format!("exec -T writer cp /etc/app/c /etc/app/{round}"));
        for command in ["up -d", "restart"] {
            user.write("conf/c", format!("{round} {command}"));
            run(command);
            assert_eq!(run("exec -T writer cat /etc/app/c"), format!("{round} {command}"));
        }
        assert_eq!(run("exec -T writer cat /etc/app/before"), "first");

        file = file.replace("volumes: [\"./share:/share\",", &format!("volumes: [\"./share:/share\", /{round},"));
        user.write("compose.yaml", &file);
        run("up -d");
        run(&format!("exec -T writer cp /etc/app/before /{round}/file"));
        assert_eq!(run("exec -T writer cat /before/file"), "first");
    }

    run("stop writer");
    assert_eq!(run("ps --services"), "reader\n");
    run("start writer");
    wait_for_writer();
    assert_eq!(run("logs --tail 2").matches("writer | started\n").count(), 2);
    run("exec -T writer cp /etc/app/c /marker");
    run("up -d --force-recreate");
    user.fail_on(&cluster, 2, "compose exec -T writer cat /marker", "No such file");

    user.write("compose.yaml", "name: pair\nservices: { other: { image: shell, command: sleep 1000, init: true } }");
    assert!(run("up -d").contains("--remove-orphans removes it"));
    assert!(run("up -d --remove-orphans").contains("pair-reader: removed"));
}

#[test]
#[ignore = "needs root, iproute2, curl and Debian packages"]
fn soak_web_application_loses_no_request_and_no_row_when_each_host_is_powered_off() {
    pollux_testing::require!(root, "ip", "curl");
    let user = User::new();
    let network = bridged_network("shop");
    for (name, packages) in
        [("python", "gunicorn,python3-psycopg2,python3-redis"), ("postgres", "postgresql"), ("redis", "redis-server")]
    {
        user.expect(0, &format!("image import {} --tag {name}", build_root(packages, &[]).display()));
    }
    let cluster = Cluster::in_namespaces(&network, &["--bridge", "br0"]);
    let compose = |args: &str| {
        let file = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/images/shop/compose.yaml");
        let output = user.run_with(cluster.command(0), &format!("compose -f {file} {args}"));
        assert!(output.status.success(), "{args}: {output:?}");
    };
    let request = |method: &str, path: u64| {
        let mut command = Command::new("ip");
        command.args(&network.exec_prefix(HUB)[1..]).args([
            "curl",
            "-sS",
            "--noproxy",
            "*",
            "--max-time",
            "80",
            "-X",
            method,
        ]);
        let output = command.arg(format!("http://10.79.0.50/{path}")).output().expect("run curl");
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).trim().to_owned()
    };
    let placement = || ["shop-web", "shop-db", "shop-cache"].map(|name| primary_of(&cluster, name));
    compose("up -d");
    eventually("the application responds", || (request("GET", 0) == "0 None").then_some(()));
    let acknowledged = AtomicU64::new(0);
    let mut longest = Duration::ZERO;
    std::thread::scope(|scope| {
        let failures = scope.spawn(|| {
            for host in 0..HUB {
                println!("powering host {host} off; the primaries are on {:?}", placement());
                cluster.power_off(&[host]).expect("power the host off");
                let rows = acknowledged.load(Ordering::Relaxed);
                eventually("requests succeed", || (acknowledged.load(Ordering::Relaxed) > rows + 10).then_some(()));
                assert!(!placement().contains(&host));
                cluster.power_on(host).expect("power the host on");
                cluster.restart(host);
            }
        });
        while !failures.is_finished() {
            let row = acknowledged.load(Ordering::Relaxed) + 1;
            let started = Instant::now();
            assert_eq!(request("POST", row), row.to_string());
            acknowledged.store(row, Ordering::Relaxed);
            longest = longest.max(started.elapsed());
        }
    });
    // The rows are in the volume, and not only in memory.
    let rows = acknowledged.into_inner();
    compose("down -t 5s");
    compose("up -d");
    let count =
        eventually("the application responds", || Some(request("GET", 0)).filter(|text| !text.starts_with("curl")));
    assert_eq!(count, format!("{rows} {rows}"));
    println!("{rows} requests; the longest took {longest:.2?}");
}

#[test]
#[ignore = "too slow for CI"]
fn soak_service_keeps_its_data_when_others_join_it_and_when_it_is_renamed() {
    let cluster = Cluster::start(2);
    let user = User::new();
    import_shell(&user);
    user.write("key", "first");
    let write_file = |db: &str, other: &str| {
        let db = format!("db: {{ image: shell, secrets: [key], volumes: [/rows, './data/db:/db'], {db} }}");
        let top = "name: p\nsecrets: { key: { file: key } }\nx-pollux: { update: { min-healthy-time: 0s } }";
        user.write("compose.yaml", format!("{top}\nservices:\n  {db}\n  {other}"));
    };
    let run = |args: &str| user.run_on(&cluster, 0, args);
    let check = || assert_eq!(run("compose exec -T db cat /rows/file /db/file"), "firstfirst");
    write_file("", "");
    run("compose up -d");
    run("compose exec -T db cp /run/secrets/key /rows/file");
    run("compose exec -T db cp /run/secrets/key /db/file");
    user.write("key", "second");
    run("compose restart");
    assert_eq!(run("compose exec -T db cat /run/secrets/key"), "second");

    for (db, other, cause) in [
        ("", "backup: { image: shell, volumes: ['./data:/all'] }", "which it would not see"),
        ("", "backup: { image: shell, command: absent, volumes: ['./data/db:/db:ro'] }", "absent"),
        ("container_name: renamed, command: absent", "", "absent"),
    ] {
        write_file(db, other);
        user.fail_on(&cluster, 0, "compose up -d", cause);
        check();
    }
    write_file("", "backup: { image: shell, volumes: ['./data/db:/db:ro'] }");
    run("compose up -d");
    assert_eq!(run("compose ps -q"), "p-db\n");
    check();
    write_file("container_name: renamed", "");
    run("compose up -d");
    check();

    user.fail_on(&cluster, 0, "volume cp @renamed:/db data/db", "for your edits");
    assert!(run("run -d --name reader -v ./data:/all:ro shell").contains("lacks what workloads have written"));
    // With the same `container_name`, the other project would be refused for that.
    write_file("", "");
    user.fail_on(&cluster, 0, "compose -p other up -d", "which it would not see");
    write_file("colour: red", "");
    user.fail_on(&cluster, 0, "compose down -v -y", "colour");
    write_file("container_name: renamed", "");
    assert!(run("compose down -v -y").contains("data/db stays"));
}

#[test]
#[ignore = "too slow for CI"]
fn soak_edits_of_the_file_lose_no_service_and_no_volume() {
    let cluster = Cluster::start(2);
    let user = User::new();
    import_shell(&user);
    user.write("key", "rows");
    let write_file = |db: &str, dump: &str, volumes: &str| {
        let top = "name: p\nsecrets: { key: { file: key } }\nx-pollux: { update: { min-healthy-time: 0s } }";
        let db = format!("db: {{ image: shell, secrets: [key], volumes: [/rows], {db} }}");
        let services = format!("services: {{ {db}, dump: {{ image: shell, {dump} }} }}");
        user.write("compose.yaml", format!("{top}\n{services}\nvolumes: {{ {volumes} }}"));
    };
    let run = |args: &str| user.run_on(&cluster, 0, args);
    let check = |service: &str| assert_eq!(run(&format!("compose exec -T {service} cat /rows/file")), "rows");
    write_file("", "volumes: ['kept:/kept']", "kept: {}");
    run("compose up -d");
    run("compose exec -T db cp /run/secrets/key /rows/file");
    write_file("", "volumes_from: [db]", "");
    run("compose up -d");
    check("dump");

    run("run -d --name taken shell");
    for (db, dump, services, cause) in [
        ("", "", "db", "remove its service dump"),
        ("", "volumes_from: [db], profiles: [other]", "", "add its --profile"),
        ("", "volumes: [/rows]", "", "to both"),
        ("container_name: taken", "", "", "not part of this project"),
    ] {
        write_file(db, dump, "");
        user.fail_on(&cluster, 0, format!("compose up -d {services}").trim_end(), cause);
        check("db");
        check("dump");
    }
    write_file("", "volumes_from: [db]", "");
    run("compose down -v -y");
    assert!(run("volume ls -q").contains("p_kept"));

    // This time, the volume is shared from its start.
    run("compose up -d");
    run("compose exec -T db cp /run/secrets/key /rows/file");
    write_file("", "", "");
    run("compose up -d");
    check("db");
    write_file("", "scale: 0", "");
    run("compose up -d");
    assert_eq!(run("compose ps -q"), "p-db\n");
    assert!(run("compose down -v -y").contains("removed the volume p_db_rows"));
}
