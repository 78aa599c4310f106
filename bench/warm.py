#!/usr/bin/env python3
"""How long a journal whose checkpoints are 60 s apart takes to go live after an hour: a warm one, and a cold one.

    cargo build --release && bench/warm.py [--minutes 60] [--rate 1]

Two Debians with redis (`appendfsync always`) count side by side. Then each primary is killed, and its client counts on.
"""
import argparse
import tempfile
import time

import run
from soak import connect


def count(client, expected):
    client.sendall(b"INCR counter\r\n")
    answer = client.recv(64)
    if answer != b":%d\r\n" % expected:
        raise SystemExit(f"redis says {answer!r} where {expected} is right")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=float, default=60)
    parser.add_argument("--rate", type=float, default=1, help="writes a second")
    args = parser.parse_args()
    # An hour on a machine with other work has its stalls.
    patient = ["--disk-hang-ms", 60000]
    flags = ["--strategy", "journal", "--checkpoint-ms", 60000, "--failure-ms", 10000, "--stall-ms", 60000, *patient]
    vms, clients, writes = {}, {}, 0
    try:
        for name, more in ("warm", ["--warm"]), ("cold", []):
            vm = vms[name] = run.Vm(run.find_image(), True, flags, ["--memory-folder", tempfile.gettempdir(), *patient, *more])
            clients[name] = run.wait_for("redis", lambda: connect(vm.port))
            clients[name].settimeout(300)
        end = time.monotonic() + 60 * args.minutes
        while time.monotonic() < end:
            writes += 1
            for client in clients.values():
                count(client, writes)
            time.sleep(1 / args.rate)
        for name, vm in vms.items():
            live, backup = vm.status("vm"), vm.status("backup")
            killed = time.monotonic()
            vm.processes[-1].kill()
            count(clients[name], writes + 1)
            print(f"{name}: {writes} writes, {live['checkpoints']} checkpoints, {live['icount'] - backup['icount']} steps"
                  f" behind; the client waited {time.monotonic() - killed:.2f} s", flush=True)
    finally:
        for vm in vms.values():
            vm.end()


if __name__ == "__main__":
    main()
