//! The steps of the soak. Together they must take at most five hours on two cores.

/// One kind of evidence.
pub(super) struct Step {
    pub(super) name: &'static str,
    /// What a pass shows, for the table in the book.
    pub(super) description: &'static str,
    /// Shell commands, in which `$SEED` is a new random number for each run.
    pub(super) commands: &'static [&'static str],
}

const BUILD_RELEASE: &str = "cargo build --release -p pollux";

/// Another selection than the whole workspace enables other features of the dependencies, and compiles everything again.
const BUILD_DEBUG: &str = "cargo test --workspace --no-run";

/// A failure usually needs a change of the code, after which all steps run again. The steps that fail most often, which
/// are those with real processes, therefore come first.
pub(super) const STEPS: &[Step] = &[
    Step {
        name: "chaos",
        description: "Every fault, with half-broken hosts among them, on Redis and PostgreSQL with etcd",
        commands: &[".ci/lab chaos --seed $SEED"],
    },
    Step {
        name: "chaos-variants",
        description: "Random faults with two CPUs, with a VM on the directory store, and with two backups and a witness",
        commands: &[
            ".ci/lab chaos --cpus 2 --minutes 2 --seed $SEED",
            ".ci/lab chaos --workloads redis-vm --store directory --minutes 2 --seed $((SEED + 1))",
            ".ci/lab chaos --backups 2 --store witness --minutes 2 --seed $((SEED + 2))",
        ],
    },
    Step {
        name: "experiments",
        description: "Repeated failovers; the loss of two hosts; twenty workloads; reboots under load; busy CPUs",
        commands: &[
            ".ci/lab cluster failovers --rounds 100 --seed $SEED",
            ".ci/lab cluster double --rounds 10 --seed $SEED",
            ".ci/lab cluster many-workloads --seed $SEED",
            ".ci/lab cluster reboot --size 500M --seed $SEED",
            "taskset -c 0,1 .ci/lab cluster overload --starts 2 --minutes 1 --power-offs 1 --seed $SEED",
        ],
    },
    Step {
        name: "idle",
        description: "A cluster with 100 idle workloads writes nothing to its store",
        commands: &["POLLUX_IDLE_MINUTES=2 POLLUX_TEST_TIME_SCALE=400 RUST_TEST_NOCAPTURE=1 .ci/soak-tests idle"],
    },
    Step {
        name: "cluster",
        description: "The long tests of a cluster; every command and key in every scenario; the API under Schemathesis",
        commands: &[
            ".ci/soak-tests cluster",
            "POLLUX_FAULT_SEED=$SEED POLLUX_FAULT_ROUNDS=50 cargo test --test end_to_end faults:: -- --include-ignored",
        ],
    },
    Step {
        name: "volumes",
        description: "Databases through power losses, and busy volumes with several CPUs",
        commands: &["POLLUX_MIB=1024 POLLUX_FAULT_ROUNDS=8 .ci/soak-tests volumes"],
    },
    Step {
        name: "services",
        description: "Debian's servers and language runtimes through failovers, and against the host's kernel",
        commands: &[".ci/soak-tests services"],
    },
    Step {
        name: "compose",
        description: "WordPress, Gitea, Tomcat and other Compose projects through failures and changes",
        commands: &[".ci/soak-tests compose"],
    },
    Step {
        name: "vms",
        description: "Debian and its services in RISC-V VMs through failovers, and their observers",
        commands: &[".ci/soak-tests vms", "target/release/pollux demo --vm --no-fallback"],
    },
    Step {
        name: "kvm",
        description: "x86-64 VMs on nested KVM, and native workloads on generic virtual CPUs",
        commands: &["POLLUX_NESTED_CPUS=2 .ci/lab kvm-check --failovers 5", ".ci/generic-cpus"],
    },
    Step {
        name: "package",
        description: "The Debian package under systemd; the examples; a volume of 1.0.0-rc.2 is carried over",
        commands: &[
            "cargo xtask package",
            "tests/package/check.sh",
            BUILD_RELEASE,
            "cargo xtask follow examples/*/README.md",
            "tests/package/from-rc2.sh",
        ],
    },
    Step {
        name: "separate-kernels",
        description: "Reboots and power losses of three emulated hosts with their own kernels",
        commands: &["cargo xtask package", "tests/package/separate-kernels.sh"],
    },
    Step {
        name: "kubernetes",
        description: "All acceptance tests on Kubernetes, and 10 power-offs of a node",
        commands: &["cargo xtask package image", ".ci/rig test", ".ci/rig power-offs 10"],
    },
    Step {
        name: "suites",
        description: "The test suites of stress-ng, Go, Redis, PostgreSQL and CPython, against the host's kernel",
        commands: &[
            BUILD_RELEASE,
            // It mostly waits.
            "tests/suites/run.py python &",
            "trap wait EXIT",
            // CPython checks its timers at the start, so the suites that use both cores come last.
            "tests/suites/run.py redis",
            "tests/suites/run.py postgres",
            "tests/suites/run.py go",
            "tests/suites/run.py stress",
            "tests/suites/run.py stress --cpus 2",
            "wait $!",
        ],
    },
    Step {
        name: "seeds",
        description: "New seeds of the simulators of replication and of the cluster; random programs and syscalls",
        commands: &[
            ".ci/lab simulate --seeds 1000 --from $SEED",
            "POLLUX_CLUSTER_FIRST_SEED=$SEED POLLUX_CLUSTER_SEEDS=2000 \
             cargo test --release -p pollux-cluster --test simulation -- --include-ignored",
            BUILD_DEBUG,
            "POLLUX_JIT_SEEDS=160 POLLUX_VOLUME_SEEDS=20 POLLUX_GUESTS=60 cargo test --workspace --lib --bins --test '*' -- \
             random::jit_ volume_is_crash_consistent random_syscalls_never_panic_or_hang",
        ],
    },
    Step { name: "fuzz", description: "Each fuzz target for 20 s of CPU time", commands: &["SEED=$SEED .ci/fuzz 20"] },
    Step {
        name: "builds",
        description: "The advisories of the dependencies; the oldest supported Rust; a type check for aarch64",
        commands: &[
            ".ci/tool cargo-deny check --hide-inclusion-graph advisories",
            ".ci/oldest-rust",
            ".ci/cross arm64 check --workspace",
        ],
    },
    Step {
        name: "model",
        description: "Every order of steps and faults in the models of replication and of a start, within their bounds",
        commands: &[
            "cargo run --release -p pollux-sim --example start",
            "cargo run --release -p pollux-sim --example model -- --depth-first --threads 2",
        ],
    },
    Step {
        name: "mutants-replication",
        description: "The model and the simulator notice the removal of each rule of replication",
        commands: &["cargo xtask mutants model sim"],
    },
    Step {
        name: "mutants-cluster",
        description: "The cluster's tests notice the removal of each of its rules",
        commands: &["cargo xtask mutants reconciler"],
    },
    Step {
        name: "mutants-other",
        description: "The same for the rules of a start, of two backups and of the other strategies",
        commands: &["cargo xtask mutants protocol starts rules replication remus-model remus-sim remus-join-sim"],
    },
];

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    fn commands() -> impl Iterator<Item = &'static str> {
        STEPS.iter().flat_map(|step| step.commands.iter().copied())
    }

    #[test]
    fn every_checker_of_mutants_has_a_step() {
        let arguments = commands().filter_map(|command| command.strip_prefix("cargo xtask mutants "));
        let named = BTreeSet::from_iter(arguments.flat_map(str::split_whitespace));
        assert_eq!(named, crate::mutants::checker_names());
    }

    #[test]
    fn every_part_of_the_tests_has_a_step() {
        let script = include_str!("../../../.ci/soak-tests");
        let parts = script.lines().filter_map(|line| line.strip_suffix(" ;;")?.split_once(") echo "));
        let named = commands().filter_map(|command| command.split_once(".ci/soak-tests "));
        assert_eq!(BTreeSet::from_iter(named.map(|(_, part)| part)), BTreeSet::from_iter(parts.map(|(_, part)| part)));
    }
}
