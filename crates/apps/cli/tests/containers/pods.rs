//! Workloads with several containers, in the foreground.

use super::{Project, container};
use crate::common::{eventually, path_in, pollux, run_ok, spawn, strings};
use pollux_api::{ContainerAction, ContainerState, ReplicaRequest, WorkloadClient};

/// Returns a volume that these containers mount at `/share`.
fn shared_volume(containers: &[&str]) -> String {
    let mounts = containers.iter().map(|name| format!("{{ container = '{name}', target = '/share' }}"));
    format!(
        "[[machine.native.volume]]\nsource = 'share.img'\nsize = '8M'\nmount = [{}]\n",
        Vec::from_iter(mounts).join(", ")
    )
}

#[test]
fn containers_have_their_own_pids_and_share_sockets_locks_and_events() {
    let project = Project::new();
    project.compile("settings");
    let spec = r"
        [machine.native]
        container = [
            { name = 'server', rootfs = 'DIR/root', command = ['/settings', 'server'] },
            { name = 'client', rootfs = 'DIR/root', command = ['/settings', 'client'] },
        ]
        volume = [{ source = 'v.img', size = '8M', mount = [
            { container = 'server', target = '/server' },
            { container = 'client', target = '/client' },
        ] }]";
    project.run(spec, "", 0);
}

#[test]
fn container_has_its_own_overlay_entry_point_binds_and_secrets() {
    let project = Project::new();
    for name in ["layer/layered", "conf", "token"] {
        project.write(name, &format!("{name}\n"));
    }
    let archive = pollux_image::rootfs::pack_host_files(&project.path("conf")).unwrap();
    std::fs::write(project.path("conf.tar"), archive).unwrap();
    project.write("conf", "later\n");
    let spec = r"
        [[machine.native.container]]
        name = 'full'
        rootfs = 'DIR/root'
        overlay = 'DIR/layer'
        entrypoint = ['/bin/cat', '/layered']
        command = ['/conf', '/run/secrets/token']
        bind = [{ target = '/conf', host = { path = 'DIR/conf', archive = 'DIR/conf.tar' } }]
        secret = [{ name = 'token', source = 'DIR/token' }]
        ";
    let script = "check test ! -e /layered -a ! -e /conf -a ! -e /run/secrets/token";
    let output = project.run(&(spec.to_owned() + &container("bare", "", script)), "", 0);
    assert_eq!(output, "full | layer/layered\nfull | conf\nfull | token\n");
}

#[test]
fn containers_start_in_order_and_restart_with_their_files() {
    let project = Project::new();
    let setup = "put /share/ready yes; chmod 777 /share; put /own setup; printf unfinished";
    let flaky = r#"
        same "$$ $(cat /share/ready) $(ls -A /scratch)$(ls -A /dev/shm) $(id -u) $ROLE $PWD" "1 yes  7 flaky /tmp"
        check test ! -e /own
        cd /proc; set -- [0-9]*; same "$*" 1
        touch /scratch/file /dev/shm/file
        echo run >> /tmp/runs
        # The exit of the first process kills this one, which would keep the next run from starting.
        sleep 1000 &
        (echo "run $(grep -c run /tmp/runs)" > /dev/stdout)
        [ $(grep -c run /tmp/runs) = 3 ]"#;
    let flaky_keys = "user = 'app'\nenv = ['ROLE=flaky']\nworkdir = '/tmp'\nrestart = 'on-failure'\n\
        tmpfs = [{ target = '/scratch' }]\ndepends-on.setup = 'completed-successfully'";
    let spec = [
        container("last", "depends-on.flaky = 'completed-successfully'", "(echo end > /proc/1/fd/1); exit 5"),
        container("flaky", flaky_keys, flaky),
        container("setup", "", setup),
        container("never", "depends-on.last = 'completed-successfully'", "bad started"),
        shared_volume(&["setup", "flaky"]),
    ];
    let expected = "setup | unfinished\nflaky | run 1\nflaky | run 2\nflaky | run 3\nlast | end\n\
        never | pollux: cannot start: its dependency last has exited\n";
    assert_eq!(project.run(&spec.concat(), "", 5), expected);
    let missing =
        spec[2].clone() + "[[machine.native.container]]\nname = 'b'\nrootfs = 'DIR/root'\ncommand = ['/none']";
    assert!(project.run(&missing, "", 1).contains("cannot start /none in the container b"));
}

#[test]
fn containers_are_controlled_one_by_one_and_stop_before_their_dependencies() {
    let project = Project::new();
    let dir = project.0.path();
    let serve = |signal: &str, on_exit: &str| {
        format!(
            "trap '{on_exit}; exit 0' {signal}; put /up $NAME; echo $NAME is up; while :; do sleep 1000 & wait; done"
        )
    };
    let spec = [
        container("db", "env = ['NAME=db']", &serve("TERM", "echo db stops")),
        container(
            "web",
            "env = ['NAME=web']\nstop-signal = 'SIGQUIT'\ndepends-on.db = 'started'\nrestart = 'always'",
            &serve("QUIT", "sleep 0.2; echo web stops"),
        ),
    ];
    let mut workload = spawn(dir, "pod", &[], &strings(&["run", &project.save(&spec.concat())]));
    let client = WorkloadClient::for_socket(&dir.join("vm.sock"));
    let wait_for = |state, starts| {
        eventually("the container is in its state", || {
            let status = client.status().ok()?;
            status.containers.get(1).filter(|web| web.state == state && web.starts == starts).map(drop)
        })
    };
    let wait_until_up = |name: &str, count| {
        eventually("the script runs", || {
            (workload.log().matches(&format!("{name} is up")).count() == count).then_some(())
        })
    };
    let control = |action| client.call(ReplicaRequest::Container { name: "web".into(), action }).unwrap();
    wait_until_up("db", 1);
    wait_until_up("web", 1);
    assert_eq!(run_ok(dir, &["exec", "-c", "web", "vm", "sh", "-c", "echo $NAME $PPID"]), "web 0\n");
    let (_, output) = pollux(dir, &["exec", "vm", "sh"]);
    assert!(output.contains("--container: db, web"), "{output}");
    assert_eq!(run_ok(dir, &["logs", "-c", "db", "vm"]), "db is up\n");
    assert!(run_ok(dir, &["logs", "vm"]).contains("web | web is up\n"));
    assert!(pollux(dir, &["logs", "-c", "none", "vm"]).1.contains("--container: db, web"));
    run_ok(dir, &["cp", "-c", "web", "vm:/up", &path_in(dir, "up")]);
    assert_eq!(std::fs::read_to_string(dir.join("up")).unwrap(), "web\n");
    run_ok(dir, &["kill", "-s", "QUIT", "-c", "web", "vm"]);
    wait_until_up("web", 2);
    control(ContainerAction::Restart);
    wait_until_up("web", 3);
    control(ContainerAction::Stop);
    wait_for(ContainerState::Stopped, 3);
    assert!(run_ok(dir, &["status", "vm"]).contains("web: stopped (status 0), 2 restarts"));
    assert!(pollux(dir, &["exec", "-c", "web", "vm", "sh"]).1.contains("not running"));
    control(ContainerAction::Start);
    wait_until_up("web", 4);
    run_ok(dir, &["stop", "vm"]);
    workload.expect_exit(0);
    assert!(workload.log().contains("web | web stops\ndb | db stops\n"), "{}", workload.log());
}

#[test]
fn hooks_surround_each_run_and_an_ephemeral_volume_starts_empty() {
    let project = Project::new();
    let dir = project.0.path();
    let first_keys = r"
        user = 'app'
        env = ['ROLE=first']
        runtime.stdin-open = true
        tmpfs = [{ target = '/dev/shm', size = '1M' }]
        post-start.command = ['sh', '-c', 'sleep 0.2; echo $ROLE $(id -u) >> /share/log']
        pre-stop.command = ['sh', '-c', 'echo pre-stop > /proc/1/fd/1; exit 1']";
    let second_keys = "depends-on.first = 'started'\npost-start.sleep = '10ms'\npre-stop.sleep = '10ms'";
    let spec = [
        container("first", first_keys, "trap 'echo stops; exit 0' TERM; read line; bad the input has ended"),
        container("second", second_keys, "trap 'exit 0' TERM; echo log: $(cat /share/log) .; sleep 1000 & wait"),
        shared_volume(&["first", "second"]) + "ephemeral = true",
    ];
    for _ in 0..2 {
        let mut workload = spawn(dir, "pod", &[], &strings(&["run", &project.save(&spec.concat())]));
        eventually("the second container runs", || workload.log().contains("second | log:").then_some(()));
        run_ok(dir, &["stop", "vm"]);
        workload.expect_exit(0);
        let log = workload.log();
        assert!(log.contains("second | log: first 7 .\n"), "{log}");
        let stop = "first | pre-stop\nfirst | pollux: the pre-stop hook has exited with status 1\nfirst | stops\n";
        assert!(log.contains(stop), "{log}");
    }
}
