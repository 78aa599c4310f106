//! systemd configuration for guests, which skips boot work that this machine does not need.

/// Paths and contents of the files added to every base system.
pub(crate) const FILES: [(&str, &str); 11] = [
    ("etc/fstab", "/dev/vda / ext4 errors=remount-ro 0 1\n"),
    ("etc/systemd/network/80-dhcp.network", include_str!("guest/systemd/network")),
    ("etc/modprobe.d/pollux.conf", include_str!("guest/systemd/modules.conf")),
    ("etc/systemd/system/pollux-ssh-keys.service", include_str!("guest/systemd/ssh-keys.service")),
    (
        "etc/systemd/system/systemd-networkd-wait-online.service.d/bounded.conf",
        include_str!("guest/systemd/wait-online.conf"),
    ),
    ("etc/systemd/system/systemd-udev-trigger.service.d/pollux.conf", include_str!("guest/systemd/coldplug.conf")),
    ("etc/systemd/system/systemd-networkd.service.d/pollux.conf", include_str!("guest/systemd/networkd.conf")),
    ("etc/systemd/system/modprobe@.service.d/pollux.conf", include_str!("guest/systemd/loaded.conf")),
    (
        "etc/systemd/system/systemd-network-generator.service.d/pollux.conf",
        include_str!("guest/systemd/generator.conf"),
    ),
    (
        "etc/systemd/system/systemd-udev-load-credentials.service.d/pollux.conf",
        include_str!("guest/systemd/credentials.conf"),
    ),
    ("usr/lib/pollux/without-bpf/libbpf.so.1", include_str!("guest/systemd/without-bpf")),
];
