# Sourced after common.sh: hosts that are QEMU VMs in software emulation, with Debian's kernel, systemd, a firewall and
# an ext4 disk. Host N has the address 10.78.0.N on its bridge br0, and the CPU model ${cpus[N]}.
. .ci/qemu.sh
declare -A qemus requests replies

fail() { printf 'error: %b\n' "$1" >&2; exit 1; }

# Creates the disk that all hosts start from, with the files $@ in /root.
create_base_disk() {
    local root=$work/root system unit
    fetch_kernel virtio_pci virtio_console virtio_blk virtio_net crc32c_generic ext4 tun bridge nft_ct
    write_initrd <<'END'
mkdir /new
mount -t devtmpfs dev /dev
mount -t ext4 /dev/vda /new
exec switch_root /new /sbin/init
END
    system=$("$pollux" image build --native --packages systemd-sysv,udev,dbus,iproute2,procps,apt,nftables,kmod)
    unpack_system "$system" "$root"
    cp "$@" "$root/root"
    cp -r --no-preserve=mode,ownership tests/package/vm/. "$root/etc"
    rm -f "$root/etc/hostname"
    # Each host generates its own ID.
    : > "$root/etc/machine-id"
    # These only cost time.
    rm "$root"/usr/lib/systemd/system-generators/*
    for unit in getty.target timers.target ldconfig.service e2scrub_reap.service systemd-logind.service \
        modprobe@.service dev-{hugepages,mqueue}.mount sys-kernel-{config,debug,tracing}.mount \
        sys-fs-fuse-connections.mount \
        systemd-{udev-trigger,journal-catalog-update,hwdb-update,modules-load}.service; do
        ln -sf /dev/null "$root/etc/systemd/system/$unit"
    done
    systemctl --root "$root" --quiet enable nftables test-network test-agent
    mke2fs -q -t ext4 -E lazy_itable_init=0 -d "$root" "$work/base.img" 8G > /dev/null
    rm -rf "$root"
}

create_host() {
    qemu-img create -q -f qcow2 -F raw -b "$work/base.img" "$work/$1.qcow2"
    mkfifo "$work/$1".{in,out}
    # A FIFO keeps its content only while it is open.
    exec {requests[$1]}<> "$work/$1.in" {replies[$1]}<> "$work/$1.out"
    ip -n "$net-hub" tuntap add "host$1" mode tap
    ip -n "$net-hub" link set "host$1" up master br0
}

# Starts the host $1. QEMU exits when the host reboots. Killing it loses the host's page cache, and those allocations in
# the disk image that the host has not flushed. `cache=unsafe` only omits the flushes of this machine's own disk.
power_on() {
    # The scheduler shares the CPUs among sessions first, so each host gets its own.
    setsid setpriv --pdeathsig KILL ip netns exec "$net-hub" \
        qemu-system-x86_64 -accel tcg -M q35 -cpu "${cpus[$1]}" -m 1536M -nodefaults -display none -no-reboot \
        -drive "file=$work/$1.qcow2,if=virtio,cache=unsafe" \
        -netdev "tap,id=hub,ifname=host$1,script=no,downscript=no" \
        -device "virtio-net-pci,netdev=hub,mac=02:00:00:00:00:0$1,romfile=" -device virtio-serial \
        -chardev "file,id=console,path=$work/$1.console,append=on" -device virtconsole,chardev=console \
        -chardev "pipe,id=agent,path=$work/$1" -device virtserialport,chardev=agent \
        -kernel "$kernel" -initrd "$work/initrd" -append "console=hvc0 $kernel_options cryptomgr.notests \
            systemd.hostname=host$1 systemd.journald.forward_to_console systemd.show_status=0 HOST=$1" \
        < /dev/null &
    qemus[$1]=$!
}

# Kills the QEMU processes of the hosts $@ at once.
power_off() {
    local host pids=()
    for host; do
        pids+=("${qemus[$host]}")
        unset "qemus[$host]"
    done
    { kill -KILL "${pids[@]}"; wait "${pids[@]}"; } 2> /dev/null || true
}

# Runs a command as root on the host $1, once that has booted. The protocol is in vm/test-agent.
on() {
    local id=$EPOCHREALTIME reply_id status output errors
    echo "$id $(printf '%q ' "${@:2}")" >&"${requests[$1]}"
    while IFS=$'\t' read -r -t "$timeout_s" -u "${replies[$1]}" reply_id status output errors; do
        [ "$reply_id" = "$id" ] || continue
        eval "printf %s $output; printf %s $errors >&2"
        return "$status"
    done
    echo "host$1 has not run this within $timeout_s s: ${*:2}" >&2
    return 124
}

# Reboots the host $1, and returns once it has booted.
reboot_host() {
    # The agent may be stopped before it replies.
    echo "reboot systemctl reboot" >&"${requests[$1]}"
    timeout "$timeout_s" tail --pid "${qemus[$1]}" -f /dev/null || fail "host$1 has not shut down"
    wait "${qemus[$1]}"
    echo "host$1 is down after $SECONDS s"
    power_on "$1"
    on "$1" true
}
