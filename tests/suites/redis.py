"""The Tcl tests of redis' source package, against Debian's binaries."""
import re

PACKAGES = "redis-server,tcl8.6,procps"
SECONDS = 400
# The tests of connections, files, signals, forks and replicas, and a few of the many tests of data types.
UNITS = """unit/networking unit/protocol unit/auth unit/limits unit/pubsub unit/pause unit/shutdown unit/other unit/multi
unit/expire unit/dump unit/wait unit/info unit/introspection unit/querybuf unit/lazyfree unit/oom-score-adj unit/tracking
unit/keyspace unit/type/string unit/type/incr integration/aof integration/aof-multi-part integration/rdb
integration/logging integration/shutdown integration/failover integration/replication-2 integration/psync2-pingoff
integration/redis-cli integration/redis-benchmark""".split()
HELPER = "cp -r /redis . && cd redis && tclsh8.6 tests/test_helper.tcl --clients 1 --durable --tags -slow"
# These make tens of thousands of round trips between two processes, which takes minutes each.
SLOW = [
    "MIGRATE can correctly transfer large values",
    "Client closed in the middle of blocking FLUSHALL ASYNC",
    "Unblocks client blocked on lazyfree via REPLICAOF command",
    "MASTER and SLAVE dataset should be identical after complex ops",
]
HELPER += "".join(f" --skiptest '{test}'" for test in SLOW)
PARTS = {unit: f"{HELPER} --single {unit}" for unit in UNITS}


def prepare(root):
    root.fetch("source", "--download-only", "redis")
    root.sh("""mkdir -p redis/src
        tar -xf ../downloads/redis_*.orig.tar.* -C redis --strip-components=1 --wildcards --no-wildcards-match-slash '*/tests'
        for program in usr/bin/redis-*; do ln -s /$program redis/src; done""")


def passed(text):
    return re.findall(r"(?m)^\[ok\]: (.*?)(?: \(\d+ ms\))?$", text)
