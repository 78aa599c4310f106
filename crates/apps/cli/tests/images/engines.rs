//! Images and volumes that Docker or Podman has.

use super::mounts::import_shell;
use super::*;
use crate::common::free_port;
use crate::common::podman::{CONTAINER, Podman};
use crate::common::postgres::Session;
use std::os::unix::fs::PermissionsExt;

#[test]
#[ignore = "needs root, Podman, psql and Debian packages"]
fn project_moves_from_podman_with_its_data_and_back() {
    pollux_testing::require!("psql");
    let podman = Podman::new();
    let cluster = Cluster::start(1);
    let port = free_port();
    let address = cluster.published(0, port);
    podman.import_postgres();
    podman.write_project(port, &[]);
    let mut session = podman.start_project(address);
    let count = "select count(*) from orders";
    let insert = format!("insert into orders select generate_series(1, 100); {count}");
    assert_eq!(session.query(&format!("create table orders (n int); {insert}")).as_deref(), Some("100"));

    let compose = |args: &[&str]| podman.compose(cluster.command(0), args).output().expect("run the command");
    let expect_refusal = |args: &[&str], cause: &str| {
        let output = compose(args);
        assert!(!output.status.success() && String::from_utf8_lossy(&output.stderr).contains(cause), "{output:?}");
    };
    expect_refusal(&["up", "-d"], "Podman has the data of shop_rows");
    expect_refusal(&["up", "-d", "--copy-volumes"], &format!("podman stop {CONTAINER}"));
    assert_eq!(cluster.run_ok(0, &["volume", "ls", "-q"]), "");

    podman.run_ok(&["stop", CONTAINER]);
    let original = podman.run_ok(&["volume", "inspect", "--format={{.Mountpoint}}", "shop_rows"]);
    let control_file = || std::fs::read(Path::new(original.trim()).join("global/pg_control")).expect("read the file");
    let before = control_file();
    let output = compose(&["up", "-d", "--copy-volumes"]);
    assert!(output.status.success(), "{output:?}");
    assert_eq!(Session::open(&[], address, podman.dir()).query(&insert).as_deref(), Some("200"));
    assert!(control_file() == before, "the original has changed");
    expect_refusal(&["up", "-d", "--copy-volumes"], "the cluster has shop_rows already");

    // The way back, as in the guide.
    assert!(compose(&["down"]).status.success());
    let archive = crate::common::path_in(podman.dir(), "rows.tar");
    cluster.run_ok(0, &["volume", "export", "shop_rows", "--output", &archive]);
    podman.run_ok(&["rm", CONTAINER]);
    podman.run_ok(&["volume", "rm", "shop_rows"]);
    podman.run_ok(&["volume", "create", "shop_rows"]);
    let unpack = Command::new("tar").args(["--numeric-owner", "-xpf", &archive, "-C", original.trim()]).status();
    assert!(unpack.expect("run tar").success());
    let address = cluster.published(0, free_port());
    assert_eq!(podman.start_project(address).query(count).as_deref(), Some("200"));
}

/// Stands for Docker's client. The engine has the image `app`, the volumes `p_rows` and `shared`, and a container of the
/// service `db` with an anonymous volume. The files `down`, `status` and `broken` control it.
const DOCKER: &str = r#"#!/bin/sh
echo "$*" >> docker.log
[ "$1" = --version ] && exec echo Docker version 28.2.2
[ -e down ] && { echo Cannot connect to the Docker daemon >&2; exit 1; }
case $* in
"image inspect "*" app") echo sha256:1 ;;
"save -- sha256:1") cat shell.tar ;;
"volume ls --quiet") printf '%s\n' p_rows shared 0a1b ;;
"ps "*) echo 1 ;;
"container inspect -- 1") echo '[{ "Name": "/p-db-1", "State": { "Status": "'$(cat status)'" },
    "Config": { "Labels": { "com.docker.compose.service": "db" } },
    "Mounts": [{ "Name": "0a1b", "Destination": "/anonymous" }] }]' ;;
"import -") echo empty ;;
"create "*) echo "$*" | sed 's/.*source=\([^,]*\),.*/\1/' ;;
"cp "*) tar --owner=7 --group=8 -cf - -C "volumes/${2%%:*}" . && ! [ -e broken ] ;;
"container rm "* | "image rm empty") ;;
*) exit 1 ;;
esac
"#;

const FILE: &str = "
name: p
services:
  db: { image: app, user: '7', volumes: ['rows:/rows', 'shared:/shared', /anonymous, 'new:/new'] }
volumes: { rows: , new: , shared: { external: true } }
";

#[test]
fn named_external_and_anonymous_volumes_are_copied_from_docker_completely_or_not_at_all() {
    let cluster = Cluster::start(1);
    let mut user = User::new();
    import_shell(&user);
    let docker = user.write("bin/docker", DOCKER);
    std::fs::set_permissions(&docker, PermissionsExt::from_mode(0o755)).unwrap();
    user.env.push(("POLLUX_ENGINE", docker.display().to_string()));
    for volume in ["p_rows", "shared", "0a1b"] {
        let file = user.write(&format!("volumes/{volume}/file"), format!("{volume} "));
        std::fs::set_permissions(file.parent().unwrap(), PermissionsExt::from_mode(0o700)).unwrap();
    }
    user.write("compose.yaml", FILE);
    let run = |args: &str| user.run_on(&cluster, 0, args);
    let fail = |args: &str, cause: &str| user.fail_on(&cluster, 0, args, cause);
    let remove = |name: &str| std::fs::remove_file(user.dir().join(name)).unwrap();

    user.write("status", "paused");
    assert!(run("run --pull never app cat /seed/file").contains("from the image"));
    fail("compose up -d", "Docker has the data of db:/anonymous, p_rows, shared");
    fail("compose up -d --copy-volumes", "docker stop p-db-1");
    user.write("status", "exited");
    user.write("broken", "");
    fail("compose up -d --copy-volumes", "cannot run `docker cp`");
    remove("broken");
    // The volume that the failed copy has left does not count.
    fail("compose up -d", "Docker has the data of db:/anonymous, p_rows, shared");

    run("compose up -d --copy-volumes");
    assert_eq!(run("compose exec -T db cat /rows/file /shared/file /anonymous/file"), "p_rows shared 0a1b ");
    let calls = std::fs::read_to_string(user.dir().join("docker.log")).unwrap();
    assert_eq!(calls.matches("\ncreate ").count(), calls.matches("\ncontainer rm ").count(), "{calls}");
    // A project that runs needs no engine.
    remove("docker.log");
    run("compose up -d");
    assert!(!user.dir().join("docker.log").exists());

    run("compose down --volumes --yes");
    assert_eq!(run("volume ls -q"), "shared\n");
    run("compose up -d --no-copy-volumes");
    fail("compose exec -T db cat /rows/file", "No such file");
    run("compose down --volumes --yes");
    user.write("down", "");
    fail("compose up -d --copy-volumes", "Cannot connect");
    assert!(run("compose up -d").contains("cannot ask Docker for the volumes db:/anonymous"));
}
