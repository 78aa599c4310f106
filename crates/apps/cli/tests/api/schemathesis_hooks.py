"""Lets Schemathesis generate the tar archive of a workload."""

import io
import json
import tarfile

import schemathesis
from hypothesis import strategies as st


def archive(name, machine, files):
    entries = {"spec.json": json.dumps({"name": name, "machine": machine}).encode(), **files}
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w", format=tarfile.GNU_FORMAT) as tar:
        for path, content in entries.items():
            entry = tarfile.TarInfo(path)
            entry.size = len(content)
            tar.addfile(entry, io.BytesIO(content))
    return buffer.getvalue()


CASES = [
    ({"riscv": {"kernel": "kernel"}}, ["kernel"]),
    ({"riscv": {"kernel": "kernel", "disk": [{"path": "disk0.img"}]}}, ["kernel", "disk0.img"]),
    ({"native": {"rootfs": "rootfs.tar", "command": ["a"]}}, ["rootfs.tar"]),
    ({"native": {"rootfs": "/etc/passwd"}}, []),
]
names = st.from_regex("[a-z]{1,8}", fullmatch=True) | st.text()
archives = st.one_of(
    st.builds(archive, names, st.just(machine), st.fixed_dictionaries(dict.fromkeys(files, st.binary())))
    for machine, files in CASES
)
schemathesis.openapi.media_type("application/x-tar", archives)
