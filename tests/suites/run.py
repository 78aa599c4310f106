#!/usr/bin/env python3
"""Runs a suite that others wrote on this host's kernel and on the native machine, and compares: see README.md."""
import argparse
import fnmatch
import importlib
import json
import os
import pathlib
import re
import shlex
import shutil
import subprocess
import sys
import time

HERE = pathlib.Path(__file__).resolve().parent
TARGET = HERE.parent.parent / "target"
# Not root, because some of these tests would set the host's clock.
USER = "65534:65534"
ENV = ["PATH=/usr/bin:/usr/sbin", "HOME=/tmp", "LANG=C.UTF-8"]
LATE = "(not done in time)"
# A line of Pollux's log, which may appear in the middle of a program's line.
OURS = re.compile(r"\d{4}-\d\d-\d\dT[\d:.]+Z +[A-Z]+ .*\n")
# Runs the same files on the host's kernel. The namespaces clean up mounts, changes and processes at exit.
CHROOT = """set -e
mount -t tmpfs tmpfs scratch && cd scratch && mkdir upper work all
mount -t overlay overlay -o lowerdir=../root,upperdir=upper,workdir=work all && cd all
mount -t proc proc proc && mount -t sysfs -o ro sysfs sys && mount -t tmpfs tmpfs tmp
mount -t tmpfs -o mode=755 tmpfs dev && mkdir -m 1777 dev/pts dev/shm && mount -t devpts devpts dev/pts
for name in null zero full random urandom tty ptmx fd stdin stdout stderr; do cp -a /dev/$name dev; done
ip link set lo up && hostname localhost
"""


class Root:
    """A root file system in the making."""

    def __init__(self, directory, apt):
        self.path, self.downloads, self.apt = directory / "root", directory / "downloads", apt

    def sh(self, script):
        subprocess.run(["sh", "-ec", script], cwd=self.path, check=True)

    def fetch(self, *words):
        """Runs `apt-get ARGS` against the image's archive, in `../downloads`."""
        (self.downloads / "lists/partial").mkdir(parents=True, exist_ok=True)
        binary = (self.apt / "sources.list").read_text()
        source = re.sub(r"(?m)^deb ", "deb-src ", binary)
        security = re.sub(r"/? (\w+) main", r"-security \1-security main", source)
        apt = ["apt-get", "-qq", "-c", self.apt / "apt.conf", f"-oDir::Cache={self.downloads}"]
        apt += [f"-oDir::Etc::sourcelist={self.downloads}/sources.list", f"-oDir::State::lists={self.downloads}/lists"]
        # A version may exist only in the security archive. A missing file is detected when it is unpacked.
        for sources in (source, security):
            (self.downloads / "sources.list").write_text(binary + sources)
            for command in (["update"], words):
                done = subprocess.run([*apt, *command], cwd=self.downloads, stdout=subprocess.DEVNULL)
            if done.returncode == 0:
                return


def prepare(suite, directory, pollux):
    """Creates `root` and `root.tar`, unless they exist."""
    if (directory / "root.tar").exists():
        return
    said = subprocess.check_output([pollux, "image", "build", "--native", "--json", "--packages", suite.PACKAGES], text=True)
    image = pathlib.Path(json.loads(said)["root"])
    shutil.rmtree(directory, ignore_errors=True)
    for name in ("root", "scratch", "host", "native"):
        (directory / name).mkdir(parents=True)
    root = Root(directory, image.parent.parent / "apt-amd64")
    # No test needs these, and each workload would load them at its start.
    root.sh(f"tar -xf {shlex.quote(str(image))} --exclude='libLLVM*' --exclude='libgallium*' --exclude='libz3*'")
    root.sh("printf '127.0.0.1 localhost\\n::1 localhost\\n' >etc/hosts")
    if hasattr(suite, "prepare"):
        suite.prepare(root)
    root.sh("tar --sort=name -cf ../root.new . && mv ../root.new ../root.tar")


def run(words, directory, log, seconds):
    """Saves a command's output and exit status."""
    began, partial = time.monotonic(), log.with_suffix(".partial")
    with open(partial, "wb") as out:
        try:
            how = {"stdin": subprocess.DEVNULL, "stdout": out, "stderr": out, "start_new_session": True}
            end = f"(status {subprocess.run(words, cwd=directory, timeout=seconds, **how).returncode})"
        except subprocess.TimeoutExpired:
            end = LATE
        out.write(f"\n{end} after {time.monotonic() - began:.0f} s\n".encode())
    partial.rename(log)


def commands(script, pollux, cpus):
    """The commands that run a script on each side. A shell remains PID 1, which has special rules for signals."""
    words = ["/usr/bin/env", "-i", "--default-signal", *ENV, "/bin/sh", "-c", f"cd /tmp; {script}; exit $?"]
    # As many CPUs as the native workload has.
    cpu = ",".join(map(str, sorted(os.sched_getaffinity(0))[-cpus:]))
    chroot = shlex.join(["exec", "taskset", "-c", cpu, "chroot", f"--userspec={USER}", ".", *words])
    machine = ["--name", f"suite{os.getpid()}", "--memory", "4G", "--user", USER, "--rootfs", "root.tar"]
    machine += ["--parallel-threads", str(cpus)] if cpus > 1 else []
    return {
        # The outer shell keeps its user, and so is killed with `unshare`.
        "host": ["unshare", "-mpniu", "--fork", "--kill-child", "sh", "-c", f"{CHROOT}({chroot}); exit $?"],
        "native": [pollux, "run", *machine, "--", *words],
    }


def known(name):
    """The patterns of known failures. Each is followed by at least two spaces and a reason."""
    lines = (HERE / f"{name}.known").read_text().splitlines()
    return dict(re.split(r"\s{2,}", line, maxsplit=1) for line in lines if line and not line.startswith("#"))


def judge(suite, part, logs):
    """Returns the tests that pass on the host, and those of them that fail under Pollux."""
    texts = {side: OURS.sub("", log.read_text(errors="replace")) for side, log in logs.items()}
    passed = {side: {f"{part}:{test}" for test in suite.passed(text)} for side, text in texts.items()}
    late = "".join(f" ({side}: not done in time)" for side, text in texts.items() if LATE in text)
    return passed["host"], sorted(passed["host"] - passed["native"]), late


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("suite", choices=sorted(path.stem for path in HERE.glob("*.known")))
    parser.add_argument("parts", nargs="*", default=["*"], help="patterns of the parts to run [default: all]")
    parser.add_argument("--pollux", default=TARGET / "release/pollux", type=os.path.abspath)
    parser.add_argument("--cpus", type=int, default=1, help="the CPUs of each side; the host's earlier logs are reused")
    parser.add_argument("--seconds", type=int, help="how long a part may take [default: the suite's]")
    parser.add_argument("--again", choices=["all", "failed", "none"], default="all", help="which parts a machine runs again")
    arguments = parser.parse_args()
    sys.dont_write_bytecode = True
    suite, directory = importlib.import_module(arguments.suite), TARGET / "suites" / arguments.suite
    prepare(suite, directory, arguments.pollux)
    patterns, news, sums = known(arguments.suite), [], [0, 0, 0]
    failures = []

    def unknown(tests):
        return [test for test in tests if not any(fnmatch.fnmatchcase(test, pattern) for pattern in patterns)]

    print("| part | pass on the host | of these here too | known not to |\n|---|---:|---:|---:|", flush=True)
    for part, script in suite.PARTS.items():
        if not any(fnmatch.fnmatchcase(part, pattern) for pattern in arguments.parts):
            continue
        sides = commands(script, arguments.pollux, arguments.cpus)
        logs = {side: directory / side / f"{part.replace('/', '-')}.log" for side in sides}
        has_failed = all(log.exists() for log in logs.values()) and unknown(judge(suite, part, logs)[1])
        if arguments.again == "all" or arguments.again == "failed" and has_failed:
            logs["native"].unlink(missing_ok=True)
        for side, log in logs.items():
            if not log.exists():
                run(sides[side], directory, log, arguments.seconds or suite.SECONDS)
        passed, failed, late = judge(suite, part, logs)
        news += unknown(failed)
        failures += failed
        counts = len(passed), len(passed) - len(failed), len(failed) - len(unknown(failed))
        sums = [a + b for a, b in zip(sums, counts)]
        print(f"| {part}{late} |", *(f"{count} |" for count in counts), flush=True)
    print("| all |", *(f"{count} |" for count in sums))
    # An outdated pattern would hide a regression. It is not an error, because some failures depend on the host.
    if arguments.parts == ["*"]:
        for pattern in patterns:
            if not fnmatch.filter(failures, pattern):
                print(f"No failure matches {pattern}; remove it from {arguments.suite}.known if it has been fixed.")
    print(*news, f"The logs are in {directory}/host and native.", sep="\n")
    sys.exit(1 if news or not sums[0] else 0)


if __name__ == "__main__":
    main()
