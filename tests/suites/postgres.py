"""PostgreSQL's regression tests (`pg_regress`, the whole schedule), against Debian's binaries."""
import re

PACKAGES = "postgresql-17"
SECONDS = 1800
HOME = "/usr/lib/postgresql/17"
PARTS = {
    "regress": f"{HOME}/lib/pgxs/src/test/regress/pg_regress --bindir={HOME}/bin --temp-instance=instance"
    " --inputdir=/regress --dlpath=/regress --temp-config=/regress/settings --schedule=/regress/parallel_schedule"
    " --max-connections=4 || head -n 300 regression.diffs log/*"
}


def prepare(root):
    root.fetch("source", "--download-only", "postgresql-17")
    root.fetch("download", "postgresql-server-dev-17")
    root.sh(f"""tar -xf ../downloads/postgresql-17_*.orig.tar.bz2 --strip-components=3 --wildcards '*/src/test/regress'
        dpkg-deb -x ../downloads/postgresql-server-dev-17_*.deb ../downloads/dev
        cc -shared -fPIC -D_GNU_SOURCE -I../downloads/dev/usr/include/postgresql/17/server -o regress/regress.so regress/regress.c
        cp .{HOME}/lib/autoinc.so .{HOME}/lib/refint.so regress
        echo 'jit = off' >regress/settings""")


def passed(text):
    return re.findall(r"(?m)^ok \d+ +[-+] (\S+)", text)
