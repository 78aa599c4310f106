"""CPython's own tests, module by module."""
import re

PACKAGES = "python3,libpython3.13-testsuite"
SECONDS = 1500
# The tests that use the operating system. The rest of the suite tests the language.
MODULES = """test_builtin test_posix test_os test_fileio test_file test_io test_bufio test_largefile test_fcntl test_ioctl
test_mmap test_select test_selectors test_epoll test_poll test_signal test_threadsignals test_thread test_threading
test_threading_local test_subprocess test_popen test_fork1 test_wait3 test_wait4 test_posixpath
test_socket test_socketserver test_ssl test_time test_timeout test_tempfile test_shutil test_pathlib test_glob test_stat
test_genericpath test_pwd test_grp test_resource test_pty test_openpty test_tty test_termios test_eintr test_faulthandler
test_queue test_sched test_sqlite3 test_tarfile test_zipfile test_gzip test_httplib test_httpservers test_urllib2_localnet
test_ftplib test_smtplib test_random test_hashlib test_uuid test_platform test_sysconfig test_ctypes test_dbm test_shelve
test_concurrent_futures test_asyncio test_multiprocessing_fork test_syslog test_locale test_logging test_mailbox
test_memoryio test_array test_struct test_json test_pickle test_re test_decimal test_math test_gc test_weakref""".split()
PARTS = {module: f"python3 -u -m test -v {module}" for module in MODULES}
LINE = re.compile(r"^(\w+) \(([\w.]+)\)(?:.*?) \.\.\. (.*)$")
NAME = re.compile(r"^(\w+) \(([\w.]+)\)$")
VERDICT = re.compile(r"^(ok|FAIL|ERROR|skipped.*|expected failure|unexpected success)$")


def passed(text):
    """A test may print output between its name and its result."""
    found, name = {}, None
    for line in text.splitlines():
        described = NAME.match(line)
        if described:
            # The description and the result are on the next line.
            name = described[2] if described[1] in described[2] else f"{described[2]}.{described[1]}"
            continue
        begun = LINE.match(line)
        if begun:
            name, line = f"{begun[2]}", begun[3]
            if begun[1] not in name:
                name += "." + begun[1]
        verdict = VERDICT.match(line.rpartition(" ... ")[2].strip()) or re.search(r"(ok|FAIL|ERROR)$", line if begun else "")
        if name and verdict:
            found[name], name = verdict[1].split()[0], None
    return [name for name, verdict in found.items() if verdict == "ok"]


def prepare(root):
    # Precompile, as the package's script would. Otherwise every process compiles its modules again.
    root.sh("chroot . python3 -m compileall -q -x '/test/(?!support|libregrtest)' /usr/lib/python3.13")
