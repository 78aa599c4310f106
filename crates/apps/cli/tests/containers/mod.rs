//! The containers of native workloads: their mounts, their settings, and workloads with several of them.

mod cluster;
mod mounts;
mod pods;
mod runtime;

use crate::common::pollux;
use std::path::{Path, PathBuf};

/// The host's programs that the scripts of these tests use.
const PROGRAMS: &str =
    "sh cat chmod chown cp dd fallocate flock grep id ln ls mkdir mv readlink rm rmdir sleep stat touch";

/// Shell functions for those scripts. `check COMMAND` must succeed, `same A B` compares, and `fails TEXT COMMAND` needs
/// an error message with that text. `await COMMAND` repeats the command until it succeeds.
const FUNCTIONS: &str = r#"
set -u
bad() { echo "FAILED: $*"; exit 99; }
check() { "$@" || bad "$@"; }
same() { [ "$1" = "$2" ] || bad "'$1' is not '$2'"; }
fails() { text=$1; shift; out=$("$@" 2>&1) && bad "$@"; case $out in *"$text"*) ;; *) bad "$*: $out";; esac; }
put() { echo "$2" > "$1"; }
await() { until "$@" 2> /dev/null; do sleep 0.02; done; }
"#;

/// Creates a root file system with [`PROGRAMS`], and with [`FUNCTIONS`] in `/lib.sh`.
fn create_root(root: &Path) {
    std::fs::create_dir_all(root.join("etc")).unwrap();
    let script = r#"cd /bin; cp --parents -L $(ldd $(printf '/bin/%s ' $1) | grep -o '/[^ :]*' | sort -u) "$0""#;
    assert!(std::process::Command::new("sh").args(["-c", script]).arg(root).arg(PROGRAMS).status().unwrap().success());
    std::fs::write(root.join("lib.sh"), FUNCTIONS).unwrap();
    std::fs::write(root.join("etc/passwd"), "root:x:0:0::/root:/bin/sh\napp:x:7:8::/:/bin/sh\n").unwrap();
    std::fs::write(root.join("etc/group"), "root:x:0:\naudio:x:29:\n").unwrap();
}

/// Returns the keys of a container that runs `script` in the root file system `root`.
fn shell(script: &str) -> String {
    format!("rootfs = 'DIR/root'\ncommand = ['/bin/sh', '-c', '''. /lib.sh\n{script}\n''']\n")
}

/// Returns a `container` table.
fn container(name: &str, keys: &str, script: &str) -> String {
    format!("[[machine.native.container]]\nname = '{name}'\n{}{keys}\n", shell(script))
}

/// A directory with the root file system `root`, in which workloads run in the foreground.
struct Project(tempfile::TempDir);

impl Project {
    fn new() -> Self {
        let project = Self(tempfile::tempdir().expect("create a temporary directory"));
        create_root(&project.path("root"));
        project
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn write(&self, name: &str, text: &str) {
        std::fs::create_dir_all(self.path(name).parent().unwrap()).unwrap();
        std::fs::write(self.path(name), text).unwrap();
    }

    /// Compiles `NAME.c` of this directory into the root file system.
    fn compile(&self, name: &str) {
        let source = format!("{}/tests/containers/{name}.c", env!("CARGO_MANIFEST_DIR"));
        let mut command = std::process::Command::new("cc");
        command.args(["-static", "-pthread", &source, "-o"]).arg(self.path("root").join(name));
        assert!(command.status().expect("run cc").success(), "cannot compile {source}");
    }

    /// Saves a specification, in which `DIR` stands for this directory, and returns its path.
    fn save(&self, spec: &str) -> String {
        self.write("vm.toml", &format!("memory = '128M'\n{}", spec.replace("DIR", self.0.path().to_str().unwrap())));
        self.path("vm.toml").display().to_string()
    }

    /// Runs a specification, checks its exit status, and returns its output.
    #[track_caller]
    fn run(&self, spec: &str, flags: &str, expected: i32) -> String {
        let file = self.save(spec);
        let args = Vec::from_iter(["run", &file].into_iter().chain(flags.split_whitespace()));
        let (status, output) = pollux(self.0.path(), &args);
        assert_eq!(status, Some(expected), "{output}");
        output
    }

    /// Runs a script that must succeed in a workload with one container, which has these further keys.
    #[track_caller]
    fn check(&self, keys: &str, script: &str) -> String {
        self.run(&format!("[machine.native]\n{}{keys}", shell(script)), "", 0)
    }
}
