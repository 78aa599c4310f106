//! PostgreSQL with more data than memory, through power losses and failovers.

use crate::common::postgres::{SCRIPT, Session};
use crate::common::*;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

struct Database<'a> {
    dir: &'a Path,
    switch: Switch,
    root: String,
    /// The size of the table `big`, in which each row fills a page.
    rows: u64,
    /// The number of acknowledged transactions.
    commits: AtomicU64,
}

impl Database<'_> {
    fn flags(&self, name: &str) -> Vec<String> {
        let volume = format!("{}.img:/data,size={}M", path_in(self.dir, name), self.rows / 100 + 2048);
        // Each process of a parallel query would have its own copy of LLVM.
        let script = format!("{SCRIPT} -c wal_level=minimal -c max_wal_senders=0");
        let flags = ["--memory", "512M", "--net", "cluster", "--rootfs", &self.root, "-u", "65534:65534"];
        [strings(&flags), strings(&["--stop-signal", "INT", "-v", &volume, "--", "bash", "-ec", &script])].concat()
    }

    fn connect(&self) -> Session {
        Session::open(&[], self.switch.published[0], self.dir)
    }

    /// Waits for as long as PostgreSQL's recovery advances. The recovery of a large table can take minutes.
    fn wait_for_recovery(&self) {
        const READY: &str = "ready to accept connections";
        let mut position = String::new();
        while position != READY {
            position = eventually("PostgreSQL's recovery advances", || {
                let (_, log) = pollux(self.dir, &["logs", "vm"]);
                if log.contains(READY) {
                    return Some(READY.to_owned());
                }
                let (_, rest) = log.rsplit_once("current LSN: ")?;
                let current = rest.lines().next()?;
                (current != position).then(|| current.to_owned())
            });
        }
    }

    fn forget(&self) {
        run_ok(self.dir, &["cluster", "store", "forget", "vm", "--store", &store(self.dir)]);
    }

    /// Checks that no transaction is lost, and commits more while `action` runs. Returns whether the session survived.
    fn under_load(&self, action: impl FnOnce()) -> bool {
        let mut session = self.connect();
        let found: u64 = session.query("select count(*) from log").and_then(|text| text.parse().ok()).expect("count");
        // The transaction that was in progress may have become durable.
        assert!(found.wrapping_sub(self.commits.swap(found, Ordering::Relaxed)) <= 1, "found {found} transactions");
        let pid = session.process.child.id();
        std::thread::scope(|scope| {
            let client = scope.spawn(|| {
                for next in found + 1.. {
                    let update = format!("update big set hits = hits + 1 where n = {}", next * 104_729 % self.rows + 1);
                    session.query(&format!("with u as ({update}) insert into log values ({next}) returning n"))?;
                    self.commits.store(next, Ordering::Relaxed);
                }
                Some(())
            });
            let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(action));
            let has_survived = !client.is_finished();
            cluster::signal_process(pid, Signal::KILL);
            result.map_or_else(|panic| std::panic::resume_unwind(panic), |()| has_survived)
        })
    }

    fn wait_for_commits(&self, count: u64) {
        let target = self.commits.load(Ordering::Relaxed) + count;
        eventually("the client commits", || (self.commits.load(Ordering::Relaxed) >= target).then_some(()));
    }

    /// Starts the replica `name` as the backup of `primary`. The copy may take longer than a test usually waits.
    fn try_join(&self, primary: &str, name: &str) -> Result<Process, String> {
        let (backup, address) = HostConfig::default().start_backup(self.dir, name, &self.flags(name));
        start_join(self.dir, primary, &address);
        while status(self.dir, primary).expect("the primary runs").join.is_some() {
            std::thread::sleep(ms(20));
        }
        wait_for_join(self.dir, primary)?;
        wait_for_role(self.dir, name, Role::Backup);
        Ok(backup)
    }

    /// Like [`Self::try_join`], after a power loss of the primary. The former backup may have completed the commit that
    /// the loss has interrupted. Its image is then not overwritten, and must be set aside, as a cluster does.
    fn join_after_power_loss(&self, primary: &str, name: &str) -> Process {
        let error = match self.try_join(primary, name) {
            Ok(backup) => return backup,
            Err(error) => error,
        };
        assert!(error.contains("may lack some of its writes"), "{error}");
        for entry in std::fs::read_dir(self.dir).unwrap() {
            let entry = entry.unwrap();
            if entry.file_name().to_string_lossy().starts_with(&format!("{name}.img")) {
                std::fs::remove_file(entry.path()).unwrap();
            }
        }
        self.try_join(primary, name).expect("the join into a new image succeeds")
    }

    /// Fills the volume, and returns how long the next start takes.
    fn create(&self) -> Duration {
        let mut start_time = Duration::ZERO;
        let fill = format!(
            "begin; create table log (n int); create table big (n int, hits int, t text storage plain); \
             insert into big select n, 0, repeat(md5(n::text), 240) from generate_series(1, {}) n; \
             alter table big add primary key (n); commit; select 1",
            self.rows
        );
        for sql in [&fill, "select n from big where n = 1"] {
            let started = Instant::now();
            let mut primary = HostConfig::default().start_unprotected_primary(self.dir, "vm", &self.flags("vm"));
            assert_eq!(self.connect().query(sql).as_deref(), Some("1"));
            start_time = started.elapsed();
            run_ok(self.dir, &["stop", "vm"]);
            primary.expect_exit(0);
            self.forget();
        }
        start_time
    }
}

fn survives(mib: u64, power_losses: u64, failovers: usize) {
    pollux_testing::require!("psql");
    let temp = tempfile::tempdir().unwrap();
    let root = build_root("postgresql", &[]).display().to_string();
    let dir = temp.path();
    let switch = Switch::start(temp.path(), &["5432"]);
    let database = Database { dir, switch, root, rows: mib * 128, commits: 0.into() };
    println!("{mib} MiB: the start takes {:.2?}", database.create());
    let fault = path_in(dir, "fault");
    let mut pauses_ms = Vec::new();
    let host = HostConfig::with_wrapper(strings(&["env", &format!("POLLUX_DISK_FAULT={fault}")]));
    for round in 0..power_losses {
        let mut primary = host.start_unprotected_primary(dir, "vm", &database.flags("vm"));
        database.wait_for_recovery();
        database.under_load(|| {
            // A backup changes nothing in the primary's image, and takes most of the time.
            let backup = (round % 10 == 0).then(|| database.join_after_power_loss("vm", "other"));
            pauses_ms.extend(backup.as_ref().map(|_| status(dir, "vm").unwrap().copy.pause.max_ns / 1_000_000));
            database.wait_for_commits(1 + round * 137 % 300);
            std::fs::write(&fault, "power-loss").unwrap();
            eventually("the power has failed", || (std::fs::read(&fault).ok()? == b"hang").then_some(()));
            // A replica that notices the other's end would claim a generation, after which the image counts as stale.
            cluster::signal_process(primary.child.id(), Signal::STOP);
            drop(backup);
            primary.kill();
        });
        std::fs::remove_file(&fault).unwrap();
        database.forget();
    }
    let mut primary = HostConfig::default().start_unprotected_primary(dir, "vm", &database.flags("vm"));
    database.wait_for_recovery();
    assert!(database.under_load(|| {
        for (round, [old, new]) in [["vm", "other"], ["other", "vm"]].into_iter().cycle().take(failovers).enumerate() {
            let backup = match round {
                0 => database.join_after_power_loss(old, new),
                _ => database.try_join(old, new).expect("the join succeeds"),
            };
            database.wait_for_commits(100);
            std::mem::replace(&mut primary, backup).kill();
            wait_for_role(dir, new, Role::Unprotected);
            database.wait_for_commits(100);
        }
    }));
    database.under_load(|| {});
    let check = "select count(*), sum(hits) - (select count(*) from log) from big where t = repeat(md5(n::text), 240)";
    assert_eq!(database.connect().query(check), Some(format!("{}|0", database.rows)));
    println!("{:?} commits; the longest pause of each join in ms: {pauses_ms:?}", database.commits);
}

#[test]
#[ignore = "needs psql and Debian packages"]
fn soak_postgresql_survives_power_losses_and_a_failover() {
    survives(160, 2, 1);
}

#[test]
#[ignore = "needs psql, Debian packages and 25 GiB of disk space"]
fn soak_large_postgresql_survives_power_losses_and_failovers() {
    survives(env_number("POLLUX_MIB", 10 << 10), rounds(50), 6);
}
