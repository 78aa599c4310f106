#!/usr/bin/env python3
"""Programs without a kernel beside this host's kernel, gVisor (Debian's runsc, if it is there) and the RV64 VM.

    cargo build --release && sudo bench/native.py [--rounds 9] [--systems kernel,native] [--only getppid,SET]

All systems have Debian 13's programs, are up at once, and take turns at each load. The host times them. A cell is the median of
the rounds, and the median of each round's speed against the first system's. Root is for chroot and gVisor.
"""
import argparse
import contextlib
import itertools
import json
import os
import pathlib
import shlex
import shutil
import signal
import socket
import subprocess
import tempfile
import time
from statistics import median

from run import POLLUX, ROOT, wait_for

SYSTEMS = ["kernel", "native", "protected", "gvisor", "vm"]
PACKAGES = "redis-server,openssl,sqlite3,python3-minimal"
WORKLOADS = ROOT / "guests/workloads"
CFLAGS = "-O2 -ffreestanding -nostdlib -static -fno-builtin -fno-stack-protector -fno-math-errno".split()
REDIS = ["redis-server", "--protected-mode", "no", "--save", "", "--port"]
# Runs each line that it is sent, and answers with the status.
AGENT = """import os, socket, sys
door = socket.create_server((sys.argv[1], int(sys.argv[2])))
client = door.accept()[0]
for line in client.makefile():
    client.sendall(b"%d" % os.system(line.strip() + " > /dev/null"))
"""
GETPPIDS = 500_000
SQL = """create table t(k, v); with recursive n(i) as (select 1 union all select i + 1 from n where i < 20000)
insert into t select i * 7919 % 97, 'name ' || i from n; select count(*) from t a, t b where a.rowid < 500 and a.v < b.v;"""
JOBS = {
    "getppid": "/bench/workloads getppid",
    "integer": "/bench/workloads integer",
    "openssl": "openssl kdf -keylen 32 -kdfopt digest:SHA512 -kdfopt pass:a -kdfopt salt:b -kdfopt iter:800000 PBKDF2",
    "sqlite": f'sqlite3 :memory: "{" ".join(SQL.split())}"',
    "python": "python3 -c 'sum(len(str(i * i)) for i in range(5000000))'",
    **{name: f"/bench/workloads {name}" for name in ("fault", "pipe", "fork", "exec")},
}
# Words for redis-benchmark, and how many requests.
REQUESTS = {f"{verb} P{depth}": (f"-t {verb} -P {depth}", count)
            for depth, count in ((1, 40_000), (16, 480_000)) for verb in ("SET", "GET")}
REQUESTS["GET, one client"] = ("-t GET -c 1", 4000)


def said(*words, **more):
    return subprocess.run([str(word) for word in words], check=True, stdout=subprocess.PIPE, text=True, **more).stdout


def free_port():
    with socket.create_server(("127.0.0.1", 0)) as door:
        return door.getsockname()[1]


def connect(port):
    with contextlib.suppress(ConnectionError):
        return socket.create_connection(("127.0.0.1", port), timeout=120)


def answers(port):
    client = connect(port)
    with client or contextlib.nullcontext():
        return client and client.send(b"PING\r\n") and client.recv(9)


def put(path, text):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(0o755)


def root_image(packages, *more):
    return said(POLLUX, "image", "build", "--native", "--packages", packages, *more).split("--root ")[1].split()[0]


class Processes(contextlib.ExitStack):
    """Processes with a folder; all end with it."""

    def __init__(self):
        super().__init__()
        self.folder = pathlib.Path(self.enter_context(tempfile.TemporaryDirectory(prefix="pollux-bench")))
        self.env = dict(os.environ, POLLUX_RUN_DIR=str(self.folder), POLLUX_LOG="error")
        self.redis, self.groups = free_port(), []

    def spawn(self, *words):
        process = subprocess.Popen([str(word) for word in words], cwd=self.folder, env=self.env, process_group=0,
                                   stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL)
        self.groups.append(process.pid)
        self.callback(process.wait)
        self.callback(os.killpg, process.pid, signal.SIGKILL)

    def pollux(self, protected, ports, *words):
        self.spawn(POLLUX, "switch", "--listen=unix:switch", *(f"--forward=tcp:127.0.0.1:{port}" for port in ports))
        common = ["--net=switch=unix:switch", "--console=none"]
        if protected:
            said(POLLUX, "arbiter", "init", self.folder / "arbiter")
            backup = f"127.0.0.1:{free_port()}"
            self.spawn(POLLUX, "backup", "--listen", backup, "--instance=backup", "--arbiter=arbiter", *common)
            wait_for("the backup", (self.folder / "backup.sock").exists)
            common += ["--backup", backup, "--arbiter=arbiter", "--failure-ms=5000"]
        self.spawn(POLLUX, "run", "--name=vm", "--memory=1G", *common, *words)

    def status(self):
        return json.loads(said(POLLUX, "status", "vm", "--json", env=self.env))


class System(Processes):
    def start(self, name, root):
        self.name, port, self.serves = name, free_port(), False
        # The agent runs whatever it is told: on this host's own network it listens on no address of the world's.
        here, inside = ["python3", "/bench/agent.py", "127.0.0.1", port], "python3 /bench/agent.py 0.0.0.0 7000"
        ports = [f"{self.redis}-:{self.redis}", f"{port}-:7000"]
        if name == "kernel":
            self.spawn("unshare", "-pf", "--root", root, "--mount-proc", *here)
        elif name == "gvisor":
            # Not `runsc do`, which changes this host's network.
            process = {"args": list(map(str, here)), "cwd": "/", "env": ["PATH=/usr/bin"], "user": {"uid": 0, "gid": 0}}
            spec = {"ociVersion": "1.0.0", "root": {"path": str(root)}, "process": process, "linux": {}}
            put(self.folder / "config.json", json.dumps(spec))
            self.spawn("unshare", "-pf", "--mount-proc", "runsc", f"--root={self.folder}/state", "--network=host",
                       "--ignore-cgroups", "--overlay2=root:memory", "run", "bench")
        elif name == "vm":
            overlay = self.folder / "overlay"
            put(overlay / "bench/agent.py", AGENT)
            shutil.copy(WORKLOADS / "workloads.elf", overlay / "bench/workloads")
            put(overlay / "etc/pollux/services/redis", f"#!/bin/sh\nsetsid {inside} &\n")
            put(self.folder / "vm.toml", said(POLLUX, "image", "build", "--init=minimal", "--packages", PACKAGES,
                                              "--overlay", overlay, "--copy", self.folder / "disk.img"))
            self.pollux(False, ports, "vm.toml")
        else:
            self.pollux(name == "protected", ports, "--native", "--root", root, "--", *inside.split())
        self.agent = wait_for(f"{name}'s agent", lambda: connect(port), 60)
        return self

    def seconds(self, command):
        begun = time.monotonic()
        self.agent.sendall(f"{command}\n".encode())
        if self.agent.recv(16) != b"0":
            raise SystemExit(f"{self.name}: {command} has failed")
        return time.monotonic() - begun

    def start_redis(self):
        """Only when it is needed: on a native machine its timers would take turns with the jobs."""
        address = "127.0.0.1" if self.name in ("kernel", "gvisor") else "0.0.0.0"
        self.seconds(f"{shlex.join(REDIS)} {self.redis} --bind {address} --daemonize yes")
        return wait_for(f"{self.name}'s redis", lambda: answers(self.redis), 60)

    def measure(self, load):
        """Time for one unit of work: nanoseconds a call, milliseconds a job, microseconds a request."""
        if load in JOBS:
            took = self.seconds(JOBS[load])
            took = (took - self.seconds("/bench/workloads nothing")) * 1e9 / GETPPIDS if load == "getppid" else took * 1e3
        else:
            self.serves = self.serves or self.start_redis()
            words, count = REQUESTS[load]
            count //= 10 if self.name in ("vm", "gvisor") else 1
            table = said("redis-benchmark", "-p", self.redis, "-n", count, "--csv", *words.split(), timeout=120)
            took = 1e6 / float(table.splitlines()[-1].split(",")[1].strip('"'))
        if self.name == "protected":
            # Or the backup's work would fall into the next one's time.
            time.sleep(0.15)
            wait_for("the backup", lambda: (now := self.status())["protected"] and now["lag_ns"] < 100e6, 30)
        return took


def cpu_seconds(pid):
    """Of a process and its children."""
    tasks = list(pathlib.Path(f"/proc/{pid}/task").iterdir())
    children = [child for task in tasks for child in (task / "children").read_text().split()]
    return sum(int((task / "schedstat").read_text().split()[0]) for task in tasks) / 1e9 + sum(map(cpu_seconds, children))


def redis_alone(rounds):
    """What redis takes to start, what it costs while idle, and how long one client's answers are held."""
    roots = root_image("redis-server"), root_image("redis-server", "--only=/usr/bin/redis-server")
    for root, protected in itertools.product(roots, (False, True)):
        starts = []
        for left in reversed(range(rounds)):
            with Processes() as vm:
                vm.pollux(protected, [f"{vm.redis}-:6379"], "--native", "--root", root, "--", *REDIS, 6379)
                begun = time.monotonic()
                wait_for("redis", lambda: answers(vm.redis))
                starts.append(time.monotonic() - begun)
                if left:
                    continue
                before = cpu_seconds(vm.groups[-1])
                time.sleep(5)
                idle = (cpu_seconds(vm.groups[-1]) - before) / 5
                said("redis-benchmark", "-p", vm.redis, *"-t SET -c 1 -n 5000".split(), timeout=120)
                print(f"redis {'protected' if protected else 'alone'}, root of {os.path.getsize(root) >> 20} MiB: "
                      f"first answer after {median(starts):.2f} s, idle "
                      f"{idle:.1%} of a core, outputs held {vm.status()['hold_ns'][0] / 1e6:.2f} ms (p50)")


def compare(names, loads, rounds):
    with Processes() as all_of_them:
        root = all_of_them.folder
        said("tar", "-xf", root_image(PACKAGES), "-C", root)
        put(root / "bench/agent.py", AGENT)
        said("cp", "-a", "/dev/null", "/dev/urandom", root / "dev")
        said("cc", *CFLAGS, WORKLOADS / "workloads.c", "-lgcc", "-o", root / "bench/workloads")
        systems = [all_of_them.enter_context(System()).start(name, root) for name in names]
        print("| time (speed) | " + " | ".join(names) + " |\n|---|" + "---:|" * len(names))
        for load in loads:
            # The first round warms up. Those that are many times slower need few.
            is_in = lambda system, turn: turn <= 3 or system.name not in ("vm", "gvisor")
            times = [[system.measure(load) if is_in(system, turn) else None for system in systems] for turn in range(rounds + 1)]
            columns = [[(row[i], row[0] / row[i]) for row in times[1:] if row[i]] for i in range(len(systems))]
            cells = ["{:.1f} ({:.2f})".format(*map(median, zip(*column))) for column in columns]
            unit = "ns" if load == "getppid" else "ms" if load in JOBS else "µs"
            print(f"| {load}, {unit} | " + " | ".join(cells) + " |", flush=True)


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=9)
    parser.add_argument("--systems", default=",".join(name for name in SYSTEMS if name != "gvisor" or shutil.which("runsc")))
    parser.add_argument("--only", default="", help="beginnings of: " + "; ".join([*JOBS, *REQUESTS, "start"]))
    args = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    names, wanted = args.systems.split(","), tuple(args.only.split(","))
    if not set(names) <= set(SYSTEMS):
        parser.error("the systems are " + ", ".join(SYSTEMS))
    if loads := [load for load in [*JOBS, *REQUESTS] if load.startswith(wanted)]:
        compare(names, loads, args.rounds)
    if "start".startswith(wanted):
        redis_alone(args.rounds)


if __name__ == "__main__":
    main()
