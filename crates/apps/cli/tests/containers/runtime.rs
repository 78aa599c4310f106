//! The privileges, limits, kernel parameters and name resolution of a container.

use super::{Project, shell};

#[test]
fn flags_of_docker_run_take_effect() {
    let project = Project::new();
    let script = r#"
        field() { while read -r name value; do [ "$name" != "$1:" ] || echo "$value"; done < /proc/self/status; }
        same "$(field CapEff) $(field CapBnd) $(field NoNewPrivs)" "0000000000001020 0000000000001020 1"
        same "$(id -G)" "0 29 5000"
        fails 'not permitted' chown 7 /dev/null
        same "$(ulimit -Sn) $(ulimit -Hn) $(ulimit -l)" "262144 1048576 unlimited"
        check ulimit -Sn 1048576
        check test -t 1
        fails Read-only touch /new
        same "$(stat -f -c %b /dev/shm)" 256
        cd /proc/sys
        same "$(cat net/core/somaxconn net/ipv4/ip_forward kernel/domainname)" "$(printf '99\n1\nexample')"
        same "$(cat /proc/net/if_inet6)" ""
        check grep -qx '10.0.0.5.db' /etc/hosts
        check grep -qx '::5.db6' /etc/hosts
        same "$(cat /etc/resolv.conf)" "$(printf 'nameserver 192.0.2.1\nsearch a.example b\noptions ndots:2')"
        # With init, this shell gets no zombie to wait for.
        orphan=$(sleep 0.1 > /dev/null & echo $!)
        while [ -d /proc/$orphan ]; do read -r line < /proc/uptime; done
        sleep 9 & sleep 9 & sleep 9 &
        same "$(cat /sys/fs/cgroup/pids.max)" 5
        (sleep 9 & echo forked) 2> /dev/shm/error
        check grep -q fork /dev/shm/error"#;
    let flags = "--init --read-only --cap-drop all --cap-add cap_net_admin --cap-add KILL --group-add audio \
        --group-add 5000 --security-opt no-new-privileges:true --pids-limit 5 --ulimit nofile=262144:1048576 \
        --ulimit memlock=-1 --shm-size 1m --sysctl net.core.somaxconn=99 --sysctl net.ipv4.ip_forward=1 \
        --sysctl kernel.domainname=example --sysctl net.ipv6.conf.all.disable_ipv6=1 --add-host db:10.0.0.5 \
        --add-host db6=[::5] --dns 192.0.2.1 --dns-search a.example --dns-search b --dns-option ndots:2";
    let output = project.run(&format!("[machine.native]\n{}runtime.tty = true", shell(script)), flags, 0);
    assert!(output.contains("net.ipv4.ip_forward has no effect") && !output.contains("forked"), "{output}");
}

#[test]
fn kernel_parameters_change_what_syscalls_do() {
    let project = Project::new();
    project.compile("settings");
    let spec = r"
        [machine.native]
        rootfs = 'root'
        command = ['/settings', 'sysctls']
        user = 'app'
        [machine.native.sysctls]
        'kernel.msgmax' = '10'
        'kernel.sem' = '3 100 100 100'
        'kernel.shmmax' = '8192'
        'net.core.somaxconn' = '1'
        'net.ipv4.ip_local_port_range' = '40000 40000'
        'net.ipv4.ip_unprivileged_port_start' = '1024'
        'net.ipv4.tcp_keepalive_time' = '600'
        'net.ipv6.conf.lo.disable_ipv6' = '1'";
    project.run(spec, "", 0);
}
