//! `--history-dir`: recordings of a pair that runs, from either side, through a takeover. Each replays by itself, with every
//! digest that the pair has compared.

use crate::common::*;
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The recordings of a directory, in order.
fn recordings(dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let mut all: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    all.sort();
    all
}

/// From where to where a recording goes, and how many digests were equal on the way.
fn replayed(path: &Path) -> (u64, u64, u64) {
    let output = Command::new(POLLUX)
        .args(["debug", "replay", "--quiet", "--json"])
        .arg(path)
        .output()
        .expect("it runs");
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{}: {said}", path.display());
    let result: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    let number = |name: &str| result[name].as_u64().expect("a number");
    let begin = path.file_stem().and_then(|name| name.to_str()?.rsplit('.').next()?.parse().ok());
    (begin.expect("its name says where it begins"), number("icount"), number("digests_equal"))
}

#[test]
fn a_pairs_recordings_replay_by_themselves_and_go_on_through_a_takeover() {
    let dir = tempfile::tempdir().expect("a directory");
    let dirs = ["primary", "backup"].map(|side| dir.path().join(side));
    let history =
        |dir: &Path| strings(&["--history-dir", &dir.display().to_string(), "--history-interval", "1s"]);
    let mut options = Options::tiny(&["--digest-interval", "100ms"]);
    options.primary_flags.extend(history(&dirs[0]));
    options.backup_flags.extend(history(&dirs[1]));
    let mut pair = Pair::start(&options);
    let mut client = pair.client();
    let mut work_until = |wanted: [usize; 2]| {
        eventually("new recordings start", || {
            client.work(ms(50)).expect("every response is right");
            dirs.iter().zip(wanted).all(|(dir, wanted)| recordings(dir).len() >= wanted).then_some(())
        });
    };
    work_until([2, 2]);
    pair.primary.kill();
    work_until([2, recordings(&dirs[1]).len() + 2]);
    pair.backup.signal(Signal::TERM);
    pair.backup.expect_exit(0);
    for (dir, least) in dirs.iter().zip([1, 3]) {
        let all = recordings(dir);
        // The last one of a process that was killed may have no whole snapshot yet.
        let whole = if least == 1 { &all[..all.len() - 1] } else { &all[..] };
        assert!(whole.len() >= least, "{all:?}, {}", pair.backup.log());
        let replayed: Vec<_> = whole.iter().map(|path| replayed(path)).collect();
        assert!(least == 1 || replayed.iter().any(|(.., digests)| *digests > 0), "{replayed:?}");
        // Each goes on until the next one has begun: nothing is missing.
        for pair in replayed.windows(2) {
            assert!(pair[0].0 < pair[1].0 && pair[1].0 <= pair[0].1, "{replayed:?}");
        }
    }
}
