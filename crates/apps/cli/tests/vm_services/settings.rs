//! systemd configuration for guests, which skips boot work that this machine does not need.

/// Paths and contents of the files added to every base system.
pub const FILES: [(&str, &str); 11] = [
    ("etc/fstab", "/dev/vda / ext4 errors=remount-ro 0 1\n"),
    ("etc/systemd/network/80-dhcp.network", include_str!("guest/network")),
    ("etc/modprobe.d/pollux.conf", include_str!("guest/modules.conf")),
    ("etc/systemd/system/pollux-ssh-keys.service", include_str!("guest/ssh-keys.service")),
    ("etc/systemd/system/systemd-networkd-wait-online.service.d/bounded.conf", include_str!("guest/wait-online.conf")),
    ("etc/systemd/system/systemd-udev-trigger.service.d/pollux.conf", include_str!("guest/coldplug.conf")),
    ("etc/systemd/system/systemd-networkd.service.d/pollux.conf", include_str!("guest/networkd.conf")),
    ("etc/systemd/system/modprobe@.service.d/pollux.conf", include_str!("guest/loaded.conf")),
    ("etc/systemd/system/systemd-network-generator.service.d/pollux.conf", include_str!("guest/generator.conf")),
    ("etc/systemd/system/systemd-udev-load-credentials.service.d/pollux.conf", include_str!("guest/credentials.conf")),
    ("usr/lib/pollux/without-bpf/libbpf.so.1", include_str!("guest/without-bpf")),
];
