//! `--history-dir`: both replicas record a running pair, also through a takeover. Each recording replays on
//! its own, with matching digests.

use crate::common::*;
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::Command;

/// Returns the recordings in a directory, oldest first.
fn recordings(dir: &Path) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let mut paths: Vec<PathBuf> = entries.map(|entry| entry.path()).collect();
    paths.sort();
    paths
}

/// Replays a recording. Returns its first and last instruction count, and the number of matching state digests.
fn replay_range(path: &Path) -> (u64, u64, u64) {
    let output = Command::new(POLLUX)
        .args(["debug", "replay", "--quiet", "--json"])
        .arg(path)
        .output()
        .expect("run the command");
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{}: {stderr}", path.display());
    let result: Value = serde_json::from_slice(&output.stdout).expect("parse the JSON");
    let number = |name: &str| result[name].as_u64().expect("the value is a number");
    let start_icount = path.file_stem().and_then(|name| name.to_str()?.rsplit('.').next()?.parse().ok());
    (start_icount.expect("the file name has the first icount"), number("icount"), number("digests_equal"))
}

#[test]
fn recordings_are_self_contained_and_span_a_takeover() {
    let dir = tempfile::tempdir().expect("create a temporary directory");
    let dirs = ["primary", "backup"].map(|side| dir.path().join(side));
    let history = |dir: &Path| strings(&["--history-dir", &dir.display().to_string(), "--history-interval", "1s"]);
    let mut options = PairOptions::tiny(&["--digest-interval", "100ms"]);
    options.primary_flags.extend(history(&dirs[0]));
    options.backup_flags.extend(history(&dirs[1]));
    let mut pair = Pair::start(&options);
    let mut client = pair.client();
    let mut run_load_until = |expected: [usize; 2]| {
        eventually("new recordings start", || {
            client.run_load(ms(50)).expect("responses are consistent");
            dirs.iter().zip(expected).all(|(dir, expected)| recordings(dir).len() >= expected).then_some(())
        });
    };
    run_load_until([2, 2]);
    pair.primary.kill();
    run_load_until([2, recordings(&dirs[1]).len() + 2]);
    pair.backup.signal(Signal::TERM);
    pair.backup.expect_exit(0);
    for (dir, min_count) in dirs.iter().zip([1, 3]) {
        let paths = recordings(dir);
        // The last recording of a killed process may have an incomplete snapshot.
        let complete = if min_count == 1 { &paths[..paths.len() - 1] } else { &paths[..] };
        assert!(complete.len() >= min_count, "{paths:?}, {}", pair.backup.log());
        let ranges: Vec<_> = complete.iter().map(|path| replay_range(path)).collect();
        assert!(min_count == 1 || ranges.iter().any(|(.., digests)| *digests > 0), "{ranges:?}");
        // Each recording overlaps the next, so there is no gap.
        for pair in ranges.windows(2) {
            assert!(pair[0].0 < pair[1].0 && pair[1].0 <= pair[0].1, "{ranges:?}");
        }
    }
}
