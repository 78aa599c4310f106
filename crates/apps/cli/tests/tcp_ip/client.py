"""Linux's side of the TCP/IP tests. `client.py CASE` runs one function against `server.c`; `mod.rs` has the topology."""

import errno
import resource
import socket
import struct
import subprocess
import sys
import time

GUEST, GUEST_V6, GUEST_LINK_LOCAL = "10.80.0.2", "fd80::ff:fe00:2", "fe80::ff:fe00:2%tap0"
TIMEOUT = 60
socket.setdefaulttimeout(TIMEOUT)


def sh(script):
    subprocess.run(["sh", "-ec", script], check=True)


def drop(rule):
    """Drops the matching packets that arrive in this namespace or leave it."""
    for hook in "prerouting", "postrouting":
        sh(f"nft 'add table inet t; add chain inet t {hook} {{ type filter hook {hook} priority 0; }}'")
        sh(f"nft add rule inet t {hook} {rule} drop")


def eventually(condition):
    deadline = time.monotonic() + TIMEOUT
    while time.monotonic() < deadline:
        try:
            if result := condition():
                return result
        except OSError:
            pass
        time.sleep(0.05)
    raise TimeoutError(condition)


def pattern(size):
    return (bytes(range(251)) * (size // 251 + 1))[:size]


class Client:
    def __init__(self, ip=GUEST):
        self.socket = eventually(lambda: socket.create_connection((ip, 7000)))
        self.file = self.socket.makefile("rb")

    def request(self, line):
        self.socket.sendall(f"{line}\n".encode())
        return self.file.readline().decode().strip()

    def transfer(self, size):
        self.socket.sendall(b"get %d\n" % size)
        assert self.file.read(size) == pattern(size)
        self.request(f"put {size}")
        self.socket.sendall(pattern(size))
        assert int(self.file.readline()) == size


def datagram_socket(ip, port=7000):
    family, kind, _, _, address = socket.getaddrinfo(ip, port, type=socket.SOCK_DGRAM)[0]
    result = socket.socket(family, kind)
    result.connect(address)
    return result


def echo(ip, size):
    udp = datagram_socket(ip)
    udp.send(pattern(size))
    assert udp.recv(65536) == pattern(size), (ip, size)


def advertise_router():
    Client()
    raw = socket.socket(socket.AF_INET6, socket.SOCK_RAW, socket.IPPROTO_ICMPV6)
    raw.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_HOPS, 255)
    prefix = struct.pack("!4B3I16s", 3, 4, 64, 0xC0, 600, 600, 0, socket.inet_pton(socket.AF_INET6, "fd80::"))
    message = struct.pack("!2BH2BH2I", 134, 0, 0, 64, 0, 600, 0, 0) + prefix
    raw.sendto(message, ("ff02::1", 0, 0, socket.if_nametoindex("tap0")))


def closed_ports():
    client = Client()
    # 7003 is bound to the guest's loopback address.
    for ip, port in (GUEST, 7003), (GUEST, 7004), (GUEST_LINK_LOCAL, 7004):
        udp = datagram_socket(ip, port)
        udp.send(b"x")
        try:
            sys.exit(f"port {port} has responded with {udp.recv(10)}")
        except ConnectionRefusedError:
            pass
    assert socket.socket().connect_ex((GUEST, 7004)) == errno.ECONNREFUSED
    for command in "tcp ::ffff:10.80.0.1", "udp ::ffff:10.80.0.1", "tcp fe80::1", "udp fe80::1":
        assert int(client.request(f"{command} 9")) == errno.ECONNREFUSED, command
    sh("ip route add prohibit 10.99.0.0/24")
    assert int(client.request("tcp ::ffff:10.99.0.1 9")) == errno.EHOSTUNREACH


def dead_neighbor():
    client, waiting = Client(), Client()
    sh("for n in $(seq 11 20); do ip address add 10.80.0.$n/24 dev tap0; done")
    listener = socket.create_server(("", 7001))
    waiting.socket.sendall(b"tcp ::ffff:10.80.0.77 9\n")
    for number in range(11, 21):
        client.request("sendto ::ffff:10.80.0.77")
        echo(GUEST, 10)
        assert client.request(f"tcp ::ffff:10.80.0.{number} 7001") == "0"
    assert int(waiting.file.readline()) == errno.EHOSTUNREACH
    listener.close()


def path_mtu():
    for ip in GUEST, GUEST_V6:
        client = Client(ip)
        client.transfer(1_000_000)
        assert client.request("info").split()[0] == "1420"
        echo(ip, 5000)


def filter_icmp_errors():
    drop("icmp type destination-unreachable ip daddr 10.80.0.2")


def black_hole():
    client = Client()
    client.transfer(1_000_000)
    assert client.request("info").split()[0] == "1280"


def loss():
    client = Client()
    sh("ip link set tap0 gso_max_segs 1")
    drop("meta l4proto tcp numgen random mod 100 == 0")
    while client.request("info").split()[1] == "0":
        client.transfer(5_000_000)
    client.transfer(5_000_000)


def keep_alive():
    watcher, silent, gone = Client(), Client(), Client()
    silent.request("keepalive")
    gone.request("keepalive")
    gone.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_QUICKACK, 1)
    drop(f"tcp dport {gone.socket.getsockname()[1]}")
    eventually(lambda: watcher.request("timeouts") != "0")
    assert silent.request("timeouts") == "1"


def burst():
    Client()
    resource.setrlimit(resource.RLIMIT_NOFILE, (4096, 4096))
    sockets = [socket.socket() for _ in range(2000)]
    for each in sockets:
        each.setblocking(False)
        each.connect_ex((GUEST, 7000))
    for each in sockets:
        each.settimeout(TIMEOUT)
        each.sendall(b"get 5\n")
    assert all(each.recv(5) == pattern(5) for each in sockets)


def addresses_and_datagrams():
    advertise_router()
    for ip, own in (GUEST, "::ffff:10.80.0.1"), (GUEST_V6, "fd80::1"), (GUEST_LINK_LOCAL, "fe80::1%eth0"):
        client = Client(ip)
        assert client.request("peer") == own
        assert ip.replace("tap0", "eth0") in client.request("addresses").split()
        client.transfer(3_000_000)
        for size in 0, 1452, 1472, 1473, 20_000, 65_507:
            echo(ip, size)
        sh(f"ping -q -c 1 -W {TIMEOUT} -s 3000 {ip}")


globals()[sys.argv[1]]()
