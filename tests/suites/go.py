"""The tests of Go's own packages that ask most of a system, with `-short`. They are compiled on the host."""
import re

PACKAGES = "golang-1.24-go,netbase"
SECONDS = 600
GO = "usr/lib/go-1.24"
TESTED = "os os/exec os/signal syscall net sync runtime".split()
PARTS = {
    name: f"cd /{GO}/src/{name} && GOROOT=/{GO} /tests/{name.split('/')[-1]}.test -test.short -test.v" for name in TESTED
}
# A gigabyte between three processes, again and again, takes too long: switches of processes are slow.
PARTS["net"] += " -test.skip Splice//big"
# In several processes: after the tests that make the heap large, a thread that spins keeps the others waiting for long
# (docs/native.md, "What is not there"). The one that is skipped looks for its source where it was compiled.
RUNTIME = PARTS.pop("runtime") + " -test.skip TracebackSystem$"
PARTS |= {f"runtime/{first}": f"{RUNTIME} -test.run '^Test[{first}]'" for first in "A-F G H-O P Q-S T-Z".split()}


def prepare(root):
    go = f"GOROOT=$PWD/{GO} GOCACHE=$PWD/../cache CGO_ENABLED=0 {GO}/bin/go"
    root.sh(f"mkdir tests && {go} test -c -vet=off -o tests {' '.join(TESTED)}")
    # Tests that would compile programs of their own pass on neither side.
    root.sh(f"rm -rf ../cache {GO}/bin {GO}/pkg/tool usr/share/go-1.24/test usr/share/go-1.24/src/cmd")


def passed(text):
    """Whole tests: the names of their subtests may hold ports and paths."""
    return re.findall(r"(?m)^--- PASS: (\S+)", text)
