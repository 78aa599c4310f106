//! An observer must understand the library OS of an older build, so the encoding may not change.

use pollux_view::*;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// `POLLUX_WRITE_GOLDEN=1` creates a missing file.
fn check_golden<T: Serialize + DeserializeOwned + PartialEq + std::fmt::Debug>(name: &str, value: T) {
    let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(name);
    if std::env::var_os("POLLUX_WRITE_GOLDEN").is_some() && !path.exists() {
        std::fs::write(&path, encode(&value)).unwrap();
    }
    let golden = std::fs::read(path).expect("read the golden file");
    assert!((0..golden.len()).all(|len| decode::<T>(&golden[..len]).is_none()), "a truncated message is refused");
    assert_eq!(decode(&golden), Some(value));
}

#[test]
fn encoding_of_queries_is_frozen() {
    let queries = [
        Query::View,
        Query::Mounts,
        Query::Files { pid: 1 },
        Query::Mappings { pid: 2 },
        Query::Threads { pid: 3, with_stacks: true },
        Query::Memory { pid: 4, address: 5, len: 6 },
        Query::ReadFile { path: "/a".into(), offset: 7, len: 8 },
        Query::ProcessFile { pid: 9, name: "exe".into() },
    ];
    let thread =
        ThreadState { tid: 1, syscall: Some("read".into()), pc: 2, stack: vec![3].into(), ..Default::default() };
    let file = File { fd: 1, mode: "r".into(), name: "/a".into(), position: 2 };
    let mount = Mount { device: "a".into(), path: "/b".into(), kind: "c".into(), options: "rw".into() };
    check_golden(
        "queries",
        (queries, [QueryError::Unknown, QueryError::NotFound, QueryError::TooLarge], thread, file, mount),
    );
}

#[test]
fn encoding_of_views_is_frozen() {
    let futex =
        FutexWait { address: 64, operation: 128, expected: 2, has_timeout: false, words: [0, 0, 0, 2, 0, 3, 1, 0] };
    let thread =
        |(tid, wait)| Thread { tid, local_tid: tid, state: 'S', pc: 70, wait: Some(wait), ..Thread::default() };
    let program = Program {
        process: Process { pid: 1, comm: "sh".into(), stat: "Ss".into(), rss_kib: 5, vsz_kib: 6, ..Process::default() },
        executable: "/bin/sh".into(),
        code: vec![Mapping { start: 64, end: 96, mode: "r-xp".into(), offset: 7, name: String::new() }],
        preload: Some("/tmp/a.so".into()),
        pid_namespace: 8,
        threads: (1..).zip([Wait::Poll, Wait::Read(4), Wait::Futex(futex), Wait::Other]).map(thread).collect(),
    };
    let socket = |state: &str| Socket {
        kind: "tcp".into(),
        state: state.into(),
        received: 1,
        unsent: 2,
        local: "10.0.0.1:80".into(),
        peer: "10.0.0.2:4000".into(),
        users: vec![SocketUser { comm: "sh".into(), pid: 1, fd: 0 }],
        traffic: Traffic { received_bytes: 3, sent_bytes: 4, has_received_last: true },
    };
    let system = System { up_ns: 9, memory_kib: 100, free_kib: 10, io: Some(Pressure::default()), ..System::default() };
    let log = vec![LogRecord { seq: 1, time_ns: 2, level: 3, text: "unhandled signal".into() }];
    let sockets = vec![socket("LISTEN"), socket("ESTAB")];
    check_golden("views", vec![GuestView { icount: 1 << 36, system, programs: vec![program], sockets, log }]);
}
