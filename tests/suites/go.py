"""The tests of Go's own packages that ask most of a system, with `-short`. They are compiled on the host."""
import re

PACKAGES = "golang-1.24-go"
SECONDS = 600
GO = "usr/lib/go-1.24"
TESTED = "os os/exec os/signal syscall net sync runtime".split()
PARTS = {
    name: f"cd /{GO}/src/{name} && GOROOT=/{GO} /tests/{name.split('/')[-1]}.test -test.short -test.v" for name in TESTED
}
# These tests pass gigabytes between three processes, which takes too long because process switches are slow.
PARTS["net"] += " -test.skip Splice//big"
# Split across processes, because preemption of a spinning thread is slow once earlier tests have grown the heap
# (docs/internals/native.md). The skipped test looks for its source in the build directory.
RUNTIME = PARTS.pop("runtime") + " -test.skip TracebackSystem$"
PARTS |= {f"runtime/{first}": f"{RUNTIME} -test.run '^Test[{first}]'" for first in "A-F G H-O P Q-S T-Z".split()}


def prepare(root):
    go = f"GOROOT=$PWD/{GO} GOCACHE=$PWD/../cache CGO_ENABLED=0 {GO}/bin/go"
    root.sh(f"mkdir tests && {go} test -c -vet=off -o tests {' '.join(TESTED)}")
    # Tests that compile programs fail on both sides.
    root.sh(f"rm -rf ../cache {GO}/bin {GO}/pkg/tool usr/share/go-1.24/test usr/share/go-1.24/src/cmd")


def passed(text):
    """Only top-level tests count, because the names of subtests may contain ports and paths."""
    return re.findall(r"(?m)^--- PASS: (\S+)", text)
