//! `cargo xtask ci`: runs the checks. It stops at the first failure, and prints the command that resumes there.
//!
//! `cargo xtask ci` runs the steps for a commit, and `cargo xtask ci full` runs all of them. `.ci/run`
//! runs the latter as root. No step is skipped: one that lacks a tool or root fails. Longer
//! checks are in `soak`.
//!
//! The steps that use the release build mostly wait, so they come first, while the debug builds run in the background.
//! Those lock `target/debug`. A step before `tests` must therefore not build there, and not run `cargo xtask`. The lints
//! come last, so that they use the CPU time that the tests leave.

use anyhow::{Context, Result, bail, ensure};
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Instant;

/// What a step runs.
enum Action {
    /// A function of this program.
    Function(fn(&Path) -> Result<()>),
    /// A shell script, run in the workspace root.
    Shell(&'static str),
    /// Like `Shell`. The `test result` lines are printed again at the end of the run.
    Tests(&'static str),
    /// Like `Tests`, for [`SLOW_TESTS`]. They use the release build if the run has made one.
    SlowTests,
    /// Shell commands that run one after another beside the later steps, on CPU time that those leave. Their output
    /// and their failures are ignored, so a later step must repeat each of them.
    Background(&'static [&'static str]),
}

struct Step {
    /// The name for `--from`.
    name: &'static str,
    description: &'static str,
    /// Whether `cargo xtask ci` runs it without `full`.
    before_commit: bool,
    action: Action,
}

const fn before_commit(name: &'static str, description: &'static str, action: Action) -> Step {
    Step { name, description, before_commit: true, action }
}

const fn full(name: &'static str, description: &'static str, action: Action) -> Step {
    Step { name, description, before_commit: false, action }
}

const STEPS: &[Step] = &[
    full("prebuild", "start the debug builds in the background", Action::Background(&DEBUG_BUILDS)),
    full("tools", "install the programs that the other steps need", Action::Shell(TOOLS)),
    before_commit("format", "format", Action::Shell("cargo fmt --all --check")),
    before_commit("tidy", "project rules", Action::Function(crate::tidy::run)),
    before_commit("guests", "guest binaries match their sources", Action::Function(crate::guests::run)),
    full(
        "deny",
        "licences, bans and sources of the dependencies",
        Action::Shell(".ci/tool cargo-deny check --hide-inclusion-graph bans licenses sources"),
    ),
    full("workflows", "the hosted workflows are valid", Action::Shell(".ci/tool actionlint")),
    full("book", "the documentation builds, and its links work", Action::Function(book)),
    full("isa", "the bare-metal tests pass on QEMU", Action::Shell("sh guests/isa-tests/run-qemu.sh")),
    full("release", "the release binary builds, installs and has no fault hooks", Action::Shell(RELEASE)),
    full("package", "the packages build, and lintian and Helm find no error", Action::Function(package)),
    full(
        "kubernetes",
        "installation, power-offs, partitions and a chart on real nodes",
        Action::Shell(".ci/rig test 1 2 4 10"),
    ),
    full("demo", "the demo with the release build", Action::Shell("target/release/pollux demo --no-fallback")),
    full("guides", "the commands of the tutorial and the how-to guides", Action::Function(guides)),
    before_commit("pure", "the pure crates compile without a standard library", Action::Function(crate::pure::run)),
    before_commit("tests", "the README's tests", Action::Tests("cargo test")),
    full("shared-build", "the demo and each crate's tests reuse that build", Action::Function(check_shared_build)),
    full("debug-demo", "the README's demo", Action::Shell("cargo run -- demo --no-fallback --failovers 2")),
    before_commit("slow-tests", "the end-to-end tests, and those of the tools", Action::SlowTests),
    full("ignored", "tests that need tools, root or Debian packages", Action::Shell(IGNORED_TESTS)),
    full("seeds", "100 fresh seeds of the simulator", Action::Shell(SEEDS)),
    full("chaos", "random faults in a cluster, from a fresh seed", Action::Shell(CHAOS)),
    full("cluster", "the loss of two hosts at once", Action::Shell(CLUSTER)),
    before_commit("lints", "lints", Action::Shell(LINTS)),
    full("doc", "`cargo doc` has no warning", Action::Shell(DOC)),
    full("fuzz-targets", "the fuzz targets compile", Action::Shell(FUZZ_TARGETS)),
    full("counts", "a protected request costs no more than recorded", Action::Shell(COUNTS)),
    full("left", "no process is left running", Action::Shell(LEFTOVER_PROCESSES)),
];

const TOOLS: &str = "
    sh .ci/install-tools
    . .ci/kubernetes.sh";

/// Makes the clusters of the end-to-end tests run the release build.
const USE_RELEASE: &str = "export POLLUX_TEST_RELEASE=\"$PWD/target/release/pollux\"";

const SLOW_TESTS: &str = "
    cargo test --test end_to_end
    cargo test -p pollux-lab -p pollux-tests -p xtask";

const IGNORED_TESTS: &str = "
    . .ci/kubernetes.sh
    export POLLUX_TEST_RELEASE=\"$PWD/target/release/pollux\"
    cargo test --workspace --lib --bins --test '*' -- --ignored --skip soak";

/// In a directory of its own, it can run while the tests do. `--all-targets` omits the end-to-end tests.
const LINTS: &str = "
    cargo clippy --workspace --all-targets --target-dir target/lints -- -D warnings
    cargo clippy --workspace --test end_to_end --target-dir target/lints -- -D warnings";

const DOC: &str = "RUSTDOCFLAGS='-D warnings' cargo doc --no-deps --target-dir target/lints";

const FUZZ_TARGETS: &str =
    "cargo check --manifest-path fuzz/Cargo.toml --all-targets --no-default-features --target-dir target/lints";

/// This step comes after all builds, so that nothing else runs.
const COUNTS: &str = "target/debug/pollux-lab --pollux target/release/pollux \
    bench --out target/counts counts --check docs/data/request-counts.json";

/// The upgrade test among the ignored tests repeats the third one.
const DEBUG_BUILDS: [&str; 6] = [
    "cargo test --workspace --no-run",
    "cargo test --test end_to_end --no-run",
    ".ci/base-build",
    LINTS,
    DOC,
    FUZZ_TARGETS,
];

const RELEASE: &str = "
    cargo build --release -p pollux
    cargo install --locked --force --path crates/apps/cli --root target/install
    hooks=$(grep -aoE 'POLLUX_[A-Z]+_FAULT' target/release/pollux || true)
    [ -z \"$hooks\" ] || { echo \"the release binary contains fault hooks: $hooks\"; exit 1; }";

const PACKAGE_LINTS: &str = "
    lintian --fail-on error target/package/*.deb
    . .ci/kubernetes.sh
    helm lint --kube-version 1.34.0 target/package/*-chart.tgz";

/// This step and the next two use the `pollux-lab` that `slow-tests` has built. `.ci/lab` would compile for minutes.
const SEEDS: &str = "
    from=$(( $(od -An -N4 -tu4 /dev/urandom) % 1073741824 ))
    echo \"repeat with: .ci/lab simulate --seeds 100 --from $from\"
    target/debug/pollux-lab simulate --seeds 100 --from \"$from\"";

/// The run prints its seed. It has as many faults as start within its time, and at least one. A user's procedure or a
/// fault that takes long to detect could use the whole time, so only the soak has them.
const CHAOS: &str = "target/debug/pollux-lab --pollux target/release/pollux chaos --minutes 0.7 --except \
    one-way-loss,slow-disk,during-drain,during-reboot,\
    replace-host,stop-start,remove-run,add-volume,export-import,resize-idle,live-volume,rejoin-host";

const CLUSTER: &str = "target/debug/pollux-lab --pollux target/release/pollux cluster double --rounds 2";

const BOOK: &str = "
    .ci/tool mdbook build docs
    .ci/tool lychee --offline --include-fragments --no-progress $(git ls-files '*.md')";

/// Looks only at programs in this workspace's `target` directory.
const LEFTOVER_PROCESSES: &str = "
    left=$(ls -l /proc/[0-9]*/exe 2>/dev/null | grep -F \" $PWD/target/\" | grep -v /xtask || true)
    [ -z \"$left\" ] || { echo \"still running: $left\"; exit 1; }";

/// Runs the steps for a commit, or `all` steps, starting at the step `from`.
pub(crate) fn run(root: &Path, all: bool, from: Option<&str>) -> Result<()> {
    let first = match from {
        None => 0,
        Some(name) => STEPS
            .iter()
            .position(|step| step.name == name)
            .with_context(|| format!("cannot run step {name}: no such step\nhint: cargo xtask ci --list"))?,
    };
    let start = Instant::now();
    let mut summaries = Vec::new();
    let mut jobs = Vec::new();
    for step in STEPS[first..].iter().filter(|step| all || step.before_commit) {
        println!("\n=== {}: {} ({} s)", step.name, step.description, start.elapsed().as_secs());
        let result = match step.action {
            Action::Function(function) => function(root),
            Action::Shell(script) => shell(root, script, None),
            Action::SlowTests if all => shell(root, &format!("{USE_RELEASE}{SLOW_TESTS}"), Some(&mut summaries)),
            Action::SlowTests => shell(root, SLOW_TESTS, Some(&mut summaries)),
            Action::Tests(script) => shell(root, script, Some(&mut summaries)),
            Action::Background(commands) => {
                jobs.push(BackgroundJob::start(root, commands)?);
                Ok(())
            }
        };
        let command = if all { ".ci/run" } else { "cargo xtask ci" };
        let name = step.name;
        result.with_context(|| format!("step {name} has failed\nhint: `{command} --from {name}` resumes there"))?;
    }
    println!("\n=== done ({} s)", start.elapsed().as_secs());
    for line in summaries {
        println!("{line}");
    }
    Ok(())
}

/// Checks that after `cargo test`, neither `cargo run` nor the tests of a single crate compile anything.
fn check_shared_build(root: &Path) -> Result<()> {
    let metadata = crate::package::cargo_output(root, "metadata --no-deps --format-version 1")?;
    let metadata: serde_json::Value = serde_json::from_str(&metadata)?;
    let members = metadata["workspace_default_members"].as_array().context("cargo has listed no packages")?;
    let mut commands = vec!["run -- --version".to_owned()];
    for member in members {
        commands.push(format!("test --no-run -p {}", member.as_str().context("a package has no ID")?));
    }
    for command in commands {
        let output = cargo_command(root).args(command.splitn(4, ' ')).output()?;
        let log = String::from_utf8_lossy(&output.stderr);
        ensure!(
            output.status.success() && !log.contains("Compiling"),
            "`cargo {command}` does not reuse the build of `cargo test`:\n{log}\
             hint: run `.ci/tool cargo-hakari hakari generate`; a new crate needs the dev-dependency pollux-workspace-hack"
        );
    }
    Ok(())
}

/// Builds the documentation, and checks the links and anchors of all Markdown files.
pub(crate) fn book(root: &Path) -> Result<()> {
    shell(root, BOOK, None)
}

fn package(root: &Path) -> Result<()> {
    crate::package::run(root)?;
    shell(root, PACKAGE_LINTS, None)
}

fn guides(root: &Path) -> Result<()> {
    shell(root, "cargo build --release -p pollux", None)?;
    crate::follow::run(root, &[])
}

/// A shell in its own session, with the lowest CPU priority. Dropping it kills the shell's process group.
struct BackgroundJob(Child);

impl BackgroundJob {
    fn start(root: &Path, commands: &[&str]) -> Result<Self> {
        // With autogroups, a scheduling policy has no effect on other sessions, such as those of the daemons under
        // test. See sched(7).
        let script = format!("echo 19 > /proc/self/autogroup\n{}", commands.join("\n"));
        let mut command = Command::new("setsid");
        command.args(["chrt", "--idle", "0", "sh", "-c", &script]).current_dir(root);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
        Ok(Self(command.spawn().context("cannot run setsid")?))
    }
}

impl Drop for BackgroundJob {
    fn drop(&mut self) {
        let script = format!("kill -s KILL -- -{}", self.0.id());
        _ = Command::new("sh").args(["-c", &script]).stderr(Stdio::null()).status();
        _ = self.0.kill();
        _ = self.0.wait();
    }
}

/// Prints the steps.
pub(crate) fn list() {
    for step in STEPS {
        println!("{:10} {:5} {}", step.name, if step.before_commit { "" } else { "full" }, step.description);
    }
}

/// Runs a script. If `summaries` is given, the `test result` lines are appended to it.
pub(crate) fn shell(root: &Path, script: &str, summaries: Option<&mut Vec<String>>) -> Result<()> {
    let mut command = Command::new("sh");
    command.args(["-euc", script]).current_dir(root);
    let Some(summaries) = summaries else {
        ensure!(command.status().context("cannot run sh")?.success(), "the script has failed");
        return Ok(());
    };
    let mut child = command.stdout(Stdio::piped()).spawn().context("cannot run sh")?;
    let Some(stdout) = child.stdout.take() else { bail!("sh has no output") };
    tee_test_results(BufReader::new(stdout), &mut std::io::stdout(), summaries)
        .context("cannot copy the tests' output")?;
    ensure!(child.wait().context("cannot wait for sh")?.success(), "the script has failed");
    Ok(())
}

/// Copies lines, and collects the `test result` lines.
fn tee_test_results(mut from: impl BufRead, to: &mut impl Write, summaries: &mut Vec<String>) -> std::io::Result<()> {
    let mut line = Vec::new();
    while from.read_until(b'\n', &mut line)? > 0 {
        to.write_all(&line)?;
        if line.starts_with(b"test result") {
            summaries.push(String::from_utf8_lossy(&line).trim_end().to_owned());
        }
        line.clear();
    }
    to.flush()
}

/// Returns a command for the cargo that runs this program, in the workspace root.
pub(crate) fn cargo_command(root: &Path) -> Command {
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command.current_dir(root);
    command
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_step_is_an_error_and_test_summaries_are_kept() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR"));
        assert!(shell(root, "exit 3", None).is_err());
        assert!(shell(root, "false; true", None).is_err(), "a failure in the middle fails the script");
        assert!(shell(root, "exit 3", Some(&mut Vec::new())).is_err());
        let mut printed = Vec::new();
        let mut summaries = Vec::new();
        tee_test_results(&b"one\ntest result: ok. 3 passed\ntwo"[..], &mut printed, &mut summaries)
            .expect("copy the output");
        assert_eq!(printed, b"one\ntest result: ok. 3 passed\ntwo");
        assert_eq!(summaries, ["test result: ok. 3 passed"]);
    }

    #[test]
    fn background_job_goes_on_after_a_failure_and_ends_with_its_children() {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let root = directory.path();
        shell(root, "mkfifo pipe", None).expect("create the FIFO");
        let commands = ["false", "(chrt --pid $$; exec sleep 1000) > pipe", "true"];
        let job = BackgroundJob::start(root, &commands).expect("start the job");
        let mut lines = BufReader::new(std::fs::File::open(root.join("pipe")).expect("open the FIFO")).lines();
        let policy = lines.next().expect("the job writes a line").expect("read the line");
        assert!(policy.ends_with("SCHED_IDLE"), "{policy}");
        drop(job);
        // The FIFO ends only when `sleep` has exited.
        assert!(lines.all(|line| line.is_ok()));
    }

    #[test]
    fn step_names_are_unique() {
        let mut names: Vec<_> = STEPS.iter().map(|step| step.name).collect();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), STEPS.len());
    }
}
