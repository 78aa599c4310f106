//! Volumes, binds, secrets and tmpfs in one container.

use super::{Project, shell};
use std::time::{Duration, SystemTime};

#[test]
fn mounts_nest_in_any_order_and_keep_their_mount_points() {
    let project = Project::new();
    project.write("root/www/index", "seed\n");
    project.write("root/www/data/inner", "inner seed\n");
    project.write("root/empty/hidden", "");
    project.write("conf/app.conf", "conf\n");
    project.write("one.conf", "one\n");
    project.write("token", "secret\n");
    let keys = r"
        runtime.read-only = true
        workdir = '/www/data/work'
        bind = [
            { target = '/www/one.conf', host.path = 'DIR/one.conf' },
            { target = '/conf', host.path = 'DIR/conf' },
            { target = '/missing', host.path = 'DIR/missing' },
        ]
        tmpfs = [
            { target = '/www/cache/tmp', size = '64K', mode = 0o750, uid = 7, gid = 8 },
            { target = '/run', exec = true },
            { target = '/dev/shm', read-only = true },
        ]
        secret = [{ name = 'token', source = 'token' }]
        volume = [
            { source = 'data.img', size = '8M', mount = [{ target = '/www/data' }, { target = '/conf/data' }] },
            { source = 'empty.img', size = '8M', mount = [{ target = '/empty', no-copy = true }] },
            { source = 'www.img', size = '8M', mount = [
                { target = '/view', read-only = true },
                { target = '/www' },
                { target = '/part', subpath = 'a/b' },
                { target = '/etc/index', subpath = 'index' },
            ] },
        ]";
    let script = r#"
        same "$(cat /www/index /www/data/inner /conf/app.conf /www/one.conf /run/secrets/token)" \
            "$(printf 'seed\ninner seed\nconf\none\nsecret')"
        same "$(ls -A /empty)$(ls -A /missing)" ""
        same "$(readlink /proc/self/cwd) $(pwd -P) $(cd -P ../../.. && pwd -P)" "/www/data/work /www/data/work /"
        same "$(cd -P /part && pwd -P) $(cd -P /conf/data/.. && pwd -P)" "/part /conf"
        same "$(stat -c '%d %i' /view/index /etc/index)" "$(stat -c '%d %i' /www/index /www/index)"
        put /part/file shared
        put /etc/index changed
        same "$(cat /view/a/b/file /view/index /view/one.conf)" "$(printf 'shared\nchanged')"
        fails '' flock /www/index flock -n /view/index sh -c :
        for file in /view/index /view/new /new /tmp/new /conf/app.conf /www/one.conf /run/secrets/token /dev/shm/new; do
            fails Read-only put $file text
            fails Read-only touch $file
        done
        for command in 'rm /view/index' 'mkdir /view/x' 'chmod 600 /view/index' 'chown 7 /view/index' \
            'mv /view/index /view/x' 'ln -s x /view/x' 'dd of=/view/index'; do
            fails Read-only $command
        done
        check test ! -w /view/index -a -w /www/index
        for command in 'rmdir /www/cache/tmp' 'mv /www/data /www/x' 'rm /www/one.conf' 'mv /www/index /www/one.conf'; do
            fails busy $command
        done
        fails cross-device ln /www/index /part/link
        fails cross-device ln /www/index /www/data/link
        same "$(stat -c '%a %u %g' /www/cache/tmp) $(stat -f -c %b /www/cache/tmp)" "750 7 8 16"
        fails 'No space' dd if=/dev/zero of=/www/cache/tmp/big bs=4k count=17
        rm /www/cache/tmp/big
        check dd if=/dev/zero of=/www/cache/tmp/big bs=4k count=15 status=none
        put /www/cache/tmp/script '#!/bin/sh'
        chmod 755 /www/cache/tmp/script
        fails 'Permission denied' /www/cache/tmp/script
        cp /bin/readlink /run/program
        same "$(/run/program /proc/self/exe)" /run/program
        check grep -q '^volume /view volume ro,' /proc/mounts
        check grep -q '^tmpfs / tmpfs ro,' /proc/mounts
        check grep -q '^tmpfs /www/cache/tmp tmpfs rw,noexec' /proc/mounts
        check grep -q ' /a/b /part rw,' /proc/self/mountinfo
        cp /bin/cat /www/data/cat"#;
    project.check(keys, script);

    // The program is on a volume, and the mount point of a file becomes that of a directory.
    let spec = "[machine.native]\nrootfs = 'root'\ncommand = ['./cat', '/www/index', '/www/one.conf/app.conf']\n\
        workdir = '/data'\nbind = [{ target = '/www/one.conf', host.path = 'DIR/conf' }]\n\
        volume = [{ source = 'data.img', target = '/data' }, { source = 'www.img', target = '/www' }]";
    assert_eq!(project.run(spec, "", 0), "changed\nconf\n");
    assert!(project.run(&spec.replace("./cat", "./none"), "", 127).contains("cannot start ./none"));
    assert!(project.run(&spec.replace("./cat", "/none"), "", 1).contains("cannot start /none"));
    assert!(
        project.run(&spec.replace("'/www/one.conf',", "'/www/index',"), "", 125).contains("cannot mount /www/index")
    );
}

#[test]
fn volume_follows_the_files_of_the_host_and_keeps_later_writes() {
    let project = Project::new();
    let long_ago = SystemTime::now() - Duration::from_secs(3600);
    let edit = |name: &str, text: &str, time| {
        project.write(&format!("host/{name}"), text);
        std::fs::File::open(project.path(&format!("host/{name}"))).unwrap().set_modified(time).unwrap();
    };
    let run = |script: &str, status| {
        let archive = pollux_image::rootfs::pack_host_files(&project.path("host")).unwrap();
        std::fs::write(project.path("host.tar"), archive).unwrap();
        let volume =
            "{ source = 'v.img', size = '8M', target = '/v', host = { path = 'DIR/host', archive = 'DIR/host.tar' } }";
        project.run(&format!("[machine.native]\n{}workdir = '/v'\nvolume = [{volume}]", shell(script)), "", status)
    };
    std::fs::create_dir(project.path("host")).unwrap();
    project.write("root/v/from-image", "");
    run("same \"$(ls -A)\" ''; put data guest", 0);
    for name in ["edited", "written", "deleted", "dropped", "dropped-written", "gone/file", "sub/file", "to-directory"]
    {
        edit(name, "1\n", long_ago);
    }
    let script = r#"
        same "$(cat edited sub/file data)" "$(printf '1\n1\nguest')"
        chown 7:8 edited; put written guest; put dropped-written guest; rm -r deleted sub"#;
    run(script, 0);

    edit("edited", "2\n", long_ago - Duration::from_secs(60));
    edit("sub/new", "2\n", long_ago);
    for name in ["dropped", "dropped-written", "gone/file", "to-directory"] {
        std::fs::remove_file(project.path(&format!("host/{name}"))).unwrap();
    }
    std::fs::remove_dir(project.path("host/gone")).unwrap();
    edit("to-directory/file", "2\n", long_ago);
    let expected = r#"
        same "$(echo * sub/*)" "data dropped-written edited sub to-directory written sub/new"
        same "$(cat edited sub/new to-directory/file) $(stat -c %u:%g edited)" "$(printf '2\n2\n2') 7:8""#;
    run(&format!("{expected}; same $(cat written) guest"), 0);

    edit("written", "host\n", long_ago);
    edit("edited", "3\n", long_ago);
    let output = run("bad started", 1);
    assert!(output.contains("later in the workload: \"written\"\nhint: to keep"), "{output}");
    edit("written", "host\n", SystemTime::now() + Duration::from_secs(60));
    edit("edited", "2\n", long_ago);
    run(&format!("{expected}; same $(cat written) host; put written normalized"), 0);
    // A change that is reverted brings the previous file back, with its old time.
    edit("written", "1\n", long_ago);
    run("same $(cat written) 1", 0);

    std::fs::remove_dir_all(project.path("host")).unwrap();
    std::fs::create_dir(project.path("host")).unwrap();
    run(expected, 0);
}

#[test]
fn volume_without_a_size_grows_for_data_and_for_metadata() {
    let project = Project::new();
    let volume = |keys: &str| format!("volume = [{{ source = 'v.img', target = '/v'{keys} }}]");
    project.check(&volume(", size = '8M'"), "fails 'No space' dd if=/dev/zero of=/v/big bs=1M count=9; rm /v/big");
    let script = r#"
        check fallocate -l 100M /v/reserved
        check dd if=/dev/zero of=/v/big bs=1M count=90 status=none
        check test "$(stat -f -c %a /v)" -gt 25600"#;
    project.check(&volume(""), script);
    project.check(&volume(""), "same $(stat -c %s /v/big) $((90 << 20))");

    std::fs::remove_file(project.path("v.img")).unwrap();
    // Long names exhaust the metadata long before the data.
    let create =
        r#"name=$(printf %0250d 0); i=0; while [ $i -lt 2000 ]; do true > /v/$name$i || exit; i=$((i + 1)); done"#;
    let output = project.run(&format!("[machine.native]\n{}{}", shell(create), volume(", size = '16M'")), "", 2);
    assert!(output.contains("No space"), "{output}");
    project.check(&volume(""), create);
}
