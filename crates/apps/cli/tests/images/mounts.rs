//! Named volumes, and files of the host, in a cluster.

use super::*;
use crate::cluster::gateway::primary_of;
use crate::common::cluster::copy_programs;
use crate::common::{Signal, eventually};
use std::os::unix::fs::MetadataExt;

/// Writes `shell.tar`, and imports it as the image `shell`.
pub(super) fn import_shell(user: &User) {
    let root = tempfile::tempdir().expect("create a temporary directory");
    copy_programs(root.path(), "/bin/sh /bin/cat /bin/cp /bin/mv /bin/sleep");
    let mut layer = tar::Builder::new(Vec::new());
    std::fs::set_permissions(root.path(), std::os::unix::fs::PermissionsExt::from_mode(0o755))
        .expect("change the mode");
    layer.append_dir_all(".", root.path()).expect("pack the programs");
    let layers = [layer.into_inner().expect("finish the archive"), archive(&[("seed/file", b"from the image")])];
    let config = json!({ "Cmd": ["sleep", "1000"], "StopSignal": "SIGKILL" });
    user.write("shell.tar", Image::with_compression(&layers, &config, &[""]).oci_archive());
    user.expect(0, "image import shell.tar --tag shell");
}

/// Kills the host of `name`'s primary, starts it again, and waits until the workload is protected.
fn fail_over(cluster: &Cluster, name: &str) {
    let lost = primary_of(cluster, name);
    cluster.signal(lost, Signal::KILL);
    cluster.restart(lost);
    assert_ne!(primary_of(cluster, name), lost);
}

/// Waits until two hosts have the detached volume `name`, and returns them.
fn wait_for_copies(cluster: &Cluster, host: usize, name: &str) -> Vec<usize> {
    eventually("two hosts that are up have the volume", || {
        let volume = cluster.client(host).daemon().volume(name).ok()?;
        let mut hosts = Vec::from_iter(volume.hosts.iter().filter_map(|host| cluster.host_index(Some(host)).ok()));
        hosts.retain(|host| !cluster.processes(*host).is_empty());
        (volume.workload.is_none() && hosts.len() >= 2).then_some(hosts)
    })
}

#[test]
#[ignore = "too slow for CI"]
fn soak_named_volume_outlives_its_workloads_and_their_hosts() {
    let cluster = Cluster::start(3);
    let user = User::new();
    import_shell(&user);
    let run = |args: &str| user.run_on(&cluster, 0, args);
    assert_eq!(run("volume create data --label team=shop"), "data\n");
    assert!(!user.dir().join("data").exists());
    let mut expected = String::new();
    for round in ["before", "after"] {
        let output = run("run -d --name app --stop-signal WINCH -v data:/data shell");
        assert!(!output.contains(".img"), "{output}");
        if round == "after" {
            fail_over(&cluster, "app");
        }
        cluster.run_ok(0, &["exec", "app", "sh", "-c", &format!("echo {round} >> /data/file")]);
        expected += &format!("{round}\n");
        assert_eq!(run("exec app cat /data/file"), expected);
        user.fail_on(&cluster, 1, "run -d --name other -v data:/data shell", "belongs to the workload app");
        user.fail_on(&cluster, 1, "volume rm data", "belongs to the workload app");
        // The write was not synced. Neither a kill nor the end of the timeout may lose it.
        if round == "after" {
            run("stop -t 1 app");
        }
        run("rm -f app");
        assert_eq!(run("volume ls -q -f dangling=true -f label=team=shop"), "data\n");
    }

    // The host that had no copy gets one, and then is the only one that has.
    let [first, second, ..] = wait_for_copies(&cluster, 0, "data")[..] else { unreachable!() };
    let third = 3 - first - second;
    cluster.signal(first, Signal::KILL);
    assert!(wait_for_copies(&cluster, third, "data").contains(&third));
    cluster.restart(first);
    cluster.signal(second, Signal::KILL);
    user.run_on(&cluster, third, "run -d --name reader --mount source=data,target=/old,readonly shell");
    assert_eq!(user.run_on(&cluster, third, "exec reader cat /old/file"), expected);
    user.fail_on(&cluster, third, "exec reader cp /seed/file /old", "Read-only");
    cluster.restart(second);

    // A workload gains and loses volumes. A new one starts with the image's files.
    run("apply --name reader --min-healthy-time 0s -v data:/old -v logs:/old/logs -v /seed");
    assert_eq!(run("exec reader cat /seed/file"), "from the image");
    run("exec reader cp /old/file /old/logs/copy");
    fail_over(&cluster, "reader");
    run("apply --name reader -v data:/old");
    run("volume cp logs:/copy copied");
    assert_eq!(std::fs::read_to_string(user.dir().join("copied")).unwrap(), expected);
    user.fail_on(&cluster, 0, "exec reader cat /old/logs/copy", "No such file");
    run("rollback reader");
    assert_eq!(run("exec reader cat /old/logs/copy"), expected);
    run("volume verify @reader");

    run("rm -f reader");
    run("volume prune -f");
    assert_eq!(run("volume ls -q"), "data\nlogs\n");
    assert_eq!(cluster.run_json(1, &["volume", "inspect", "data"])["labels"]["team"], "shop");
    run("volume rm data logs");
    eventually("the hosts have deleted their copies", || {
        let mut copies = cluster.hosts().flat_map(|host| cluster.host_dir(host).join("volumes").read_dir()).flatten();
        copies.next().is_none().then_some(())
    });
    run("run -d --name app -v data:/data shell");
    user.fail_on(&cluster, 0, "exec app cat /data/file", "No such file");
}

#[test]
#[ignore = "too slow for CI"]
fn soak_volume_survives_the_host_of_a_workload_that_has_not_used_it_yet() {
    let cluster = Cluster::start(2);
    let user = User::new();
    import_shell(&user);
    let run = |host, args: &str| user.run_on(&cluster, host, args);
    run(0, "run -d --name first -v data:/seed shell");
    run(0, "run -d --name second shell");
    let lost = primary_of(&cluster, "second");
    run(0, "rm -f first");
    wait_for_copies(&cluster, 0, "data");
    run(0, "stop second");
    run(0, "apply --name second -v data:/data");
    run(0, "volume ls @second:/data/file");
    cluster.signal(lost, Signal::KILL);
    eventually("the workload is removed", || cluster.run(1 - lost, &["rm", "second"]).ok());
    run(1 - lost, "volume ls data:/file");
}

#[test]
fn copies_of_a_volume_are_repaired_and_reused_by_the_next_workload() {
    let cluster = Cluster::start(2);
    let user = User::new();
    import_shell(&user);
    let run = |args: &str| user.run_on(&cluster, 0, args);
    run("run -d --name first -v data:/seed,size=1M shell");
    run("exec first cp /seed/file /seed/copy");
    run("rm -f first");
    wait_for_copies(&cluster, 0, "data");
    let detached = [0, 1].map(|host| {
        let mut directories = cluster.host_dir(host).join("volumes").read_dir().expect("list the volumes");
        directories.next().expect("the host has a copy").expect("read the entry").path().join("data/volume.img")
    });
    let bytes = std::fs::read(&detached[0]).expect("read the image");
    let offset = bytes.windows(14).rposition(|window| window == b"from the image").expect("find the file's block");
    super::cluster::damage_silently(&detached[0], offset as u64);
    // A new daemon scrubs at once.
    cluster.signal(0, Signal::KILL);
    cluster.restart(0);
    eventually("the copy is repaired", || std::fs::read(&detached[0]).ok().filter(|now| now[offset] == bytes[offset]));

    // An open file keeps its inode number from being used again.
    let images = detached.map(|path| std::fs::File::open(path).expect("open the image"));
    run("run -d --name second -v data:/data shell");
    assert_eq!(run("exec second cat /data/copy"), "from the image");
    for (host, image) in images.iter().enumerate() {
        let attached =
            cluster.volume_file(host, "second").expect("the host has a copy").metadata().expect("find the image");
        assert_eq!(attached.ino(), image.metadata().expect("read the inode").ino(), "host {host} has got a new image");
    }
}

#[test]
fn edits_of_mounted_files_arrive_before_and_after_a_failover() {
    let cluster = Cluster::start(3);
    let user = User::new();
    import_shell(&user);
    let run = |args: &str| user.run_on(&cluster, 0, args);
    let write_all = |text: &str| ["app.conf", "writable.conf", "conf.d/a"].map(|name| user.write(name, text));
    let read_all = || run("exec app cat /etc/app.conf /etc/writable.conf /etc/conf.d/a");
    let [file, writable, _] = write_all("1").map(|path| path.display().to_string());
    let mounts = format!("-v {file}:/etc/app.conf:ro -v {writable}:/etc/writable.conf -v ./conf.d:/etc/conf.d:ro");
    assert!(run(&format!("run -d --name app {mounts} shell")).contains("pollux volume cp"));
    assert_eq!(read_all(), "111");
    fail_over(&cluster, "app");
    assert_eq!(read_all(), "111");
    user.fail_on(&cluster, 0, "exec app cp /seed/file /etc/app.conf", "Read-only");

    // A new time of modification is no edit of a read-only file.
    user.write("app.conf", "1");
    run("exec app cp /seed/file /marker");
    run("apply --name app");
    run("exec app cat /marker");
    for (text, command) in [("2", "apply --name app --min-healthy-time 0s"), ("3", "restart app"), ("4", "start app")] {
        if command == "start app" {
            run("stop app");
        }
        write_all(text);
        assert!(!run(command).contains("cannot follow"));
        assert_eq!(read_all(), text.repeat(3));
    }
    fail_over(&cluster, "app");
    assert_eq!(read_all(), "444");

    // Without an edit on the host, what the workload has written stays.
    run("exec app cp /seed/file /etc/writable.conf");
    run("restart app");
    assert_eq!(read_all(), "4from the image4");
    // The earlier `0s` is still in the specification. With it, the change can count as done before `cat` exits.
    let failing_change = "apply --name app --min-healthy-time 5s -- cat /absent";
    user.fail_on(&cluster, 0, failing_change, "app has printed: cat: /absent");
    user.fail_on(&cluster, 0, "run -d -v /var/run/docker.sock:/var/run/docker.sock shell", "container engine");
}

#[test]
fn removal_names_the_copies_that_were_set_aside() {
    let cluster = Cluster::start(2);
    let user = User::new();
    import_shell(&user);
    let run = |args: &str| user.run_on(&cluster, 0, args);
    run("run -d --name db -v /data shell");
    run("exec db cp /seed/file /data");
    run("stop db");
    run("volume export @db --output data.tar");
    run("volume import --yes @db data.tar");
    run("start db");
    let count = |host| cluster.host_dir(host).join("set-aside").read_dir().map_or(0, Iterator::count);
    eventually("the other host has set its old copy aside", || {
        run("cluster recover db").contains("set aside").then_some(())
    });
    let output = run("rm --force --volumes --yes db");
    let command = output.split('`').nth(1).and_then(|command| command.strip_prefix("pollux "));
    run(&format!("{} --yes", command.unwrap_or_else(|| panic!("{output}"))));
    assert_eq!([0, 1].map(count), [0, 0]);
}
