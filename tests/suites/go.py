"""The tests of Go's own packages that ask most of a system, with `-short`. They are compiled on the host."""
import re

PACKAGES = "golang-1.24-go,netbase"
SECONDS = 600
GO = "usr/lib/go-1.24"
TESTED = "os os/exec os/signal syscall net sync runtime".split()
PARTS = {
    name: f"cd /{GO}/src/{name} && GOROOT=/{GO} /tests/{name.split('/')[-1]}.test -test.short -test.v" for name in TESTED
}


def prepare(root):
    go = f"GOROOT=$PWD/{GO} GOCACHE=$PWD/../cache CGO_ENABLED=0 {GO}/bin/go"
    root.sh(f"mkdir tests && {go} test -c -vet=off -o tests {' '.join(TESTED)}")
    # Tests that would compile programs of their own pass on neither side.
    root.sh(f"rm -rf ../cache {GO}/bin {GO}/pkg/tool usr/share/go-1.24/test usr/share/go-1.24/src/cmd")


def passed(text):
    """Whole tests: the names of their subtests may hold ports and paths."""
    return re.findall(r"(?m)^--- PASS: (\S+)", text)
