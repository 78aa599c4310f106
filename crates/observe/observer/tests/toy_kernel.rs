//! Tests every introspection query on a fake kernel, both intact and corrupted.

#[path = "../../../../tests/prng.rs"]
mod prng;
mod toy;

use pollux_observer::detect::Thresholds;
use pollux_observer::detect::watch::{Change, Watch};
use pollux_observer::{InspectError, Kernel, KernelInfo, MemoryView};
use prng::Xorshift;
use toy::FakeKernel;

/// Runs every query, and returns the total number of results.
fn run_all_queries(view: &dyn MemoryView) -> Result<usize, InspectError> {
    let kernel = Kernel::open(view)?;
    let leaders = kernel.thread_group_leaders();
    let per_task_counts = leaders
        .iter()
        .map(|task| kernel.files(task).len() + kernel.stack(task).len() + kernel.threads(task).len())
        .chain(leaders.iter().map(|task| kernel.mappings(task).len()));
    let global_counts = [kernel.processes().len(), kernel.log().len(), kernel.modules().len(), kernel.mounts().len()];
    let _ = (kernel.system(), kernel.run_all_detectors(&Thresholds::default()), kernel.warnings());
    let mut watch = Watch::new(Thresholds::default(), None);
    let _ = (watch.check(view)?, watch.check(view)?);
    Ok(global_counts.iter().sum::<usize>() + kernel.sockets().len() + per_task_counts.sum::<usize>())
}

#[test]
fn registers_of_a_syscall_are_found_after_an_interrupt_in_the_kernel() {
    for depth_bytes in [0, 512] {
        let mut fake = FakeKernel::sample();
        let task = Kernel::open(&fake).expect("open the kernel").thread_group_leader(1).expect("init exists").addr;
        fake.enter_syscall(task, 0x1234, depth_bytes);
        let kernel = Kernel::open(&fake).expect("open the kernel");
        let init = kernel.thread_group_leader(1).expect("init exists");
        assert_eq!(kernel.thread(&init).pc, 0x1234, "at a depth of {depth_bytes}");
    }
}

#[test]
fn queries_match_the_fake_kernel() {
    let fake = FakeKernel::sample();
    let kernel = Kernel::open(&fake).expect("open the kernel");
    assert_eq!(kernel.release(), "6.12-toy");
    let processes = kernel.processes();
    let actual: Vec<_> = processes.iter().map(|p| (p.pid, p.uid, p.stat.as_str(), p.args.as_str())).collect();
    assert_eq!(actual, [(1, 100, "S", "[init]"), (2, 100, "I", "[kthreadd]"), (3, 100, "D", "[touch]")]);
    let log = kernel.log();
    assert_eq!((log[0].text.as_str(), log[0].level, log[0].time_ns), ("Linux is up", 6, 1_500_000_000));
    let module = &kernel.modules()[0];
    assert_eq!((module.name.as_str(), module.size, module.uses), ("castor", 0x2000, 0));
    let mounts = kernel.mounts();
    let actual: Vec<_> = mounts.iter().map(|m| [&m.device, &m.path, &m.kind, &m.options].map(String::as_str)).collect();
    assert_eq!(actual, [["/dev/vda", "/", "ext4", "rw"], ["tmpfs", "/run", "ext4", "rw"]]);
    let init = kernel.thread_group_leader(1).expect("init exists");
    let file = &kernel.files(&init)[0];
    assert_eq!((file.fd, file.mode.as_str(), file.name.as_str(), file.position), (1, "rw", "/run/lock", 7));
    let mappings = kernel.mappings(&init);
    let actual: Vec<_> = mappings.iter().map(|m| (m.start, m.mode.as_str(), m.offset, m.name.as_str())).collect();
    let expected = [
        (0x1000, "r-xp", 0x2000, "/run/lock"),
        (0x3000, "rw-p", 0, "[heap]"),
        (0x9000, "rw-s", 0, "[vdso]"),
        (0xe000, "rw-p", 0, "[stack]"),
    ];
    assert_eq!(actual, expected);
    for mapping in &mappings {
        assert_eq!(kernel.mapping_at(&init, mapping.end - 1).as_ref(), Some(mapping));
    }
    assert_eq!([0, 0x8000, 0xf000, u64::MAX].map(|addr| kernel.mapping_at(&init, addr)), [const { None }; 4]);
    assert_eq!(kernel.stack(&init), ["handle_exception+0x4/0xf00", "handle_exception+0x8/0xf00"]);
    let saved = kernel.saved_registers(&init).expect("a sleeping task has saved registers");
    assert_eq!(saved.get("pc"), Some(0xffff_ffff_8000_2104));
    assert_eq!((saved.get("tp"), saved.get("satp").map(|satp| satp >> 60)), (Some(init.addr), Some(8)));
    let socket = &kernel.sockets()[0];
    assert_eq!((socket.state.as_str(), socket.local.as_str()), ("LISTEN", "0.0.0.0:6379"));
    assert_eq!(kernel.system().up_ns, 21_000_000_000);
    let findings = kernel.run_all_detectors(&Thresholds::default());
    let findings: Vec<_> = findings.iter().map(|findings| (findings.detector, findings.message.as_str())).collect();
    assert_eq!(findings, [("hang", "touch has been in uninterruptible sleep for 12 s")]);
    assert_eq!(kernel.warnings(), Vec::<String>::new());
}

#[test]
fn cached_info_needs_no_tables_and_matches_only_its_kernel() {
    let mut fake = FakeKernel::sample();
    let first = Kernel::open(&fake).expect("open the kernel");
    let processes = first.processes();
    let kernel_info = first.info();
    let cached_info = kernel_info.take_update().expect("a first inspection yields an update");
    assert_eq!(kernel_info.take_update(), None);
    drop((first, kernel_info));
    // Erase VMCOREINFO, so that only the cache can work.
    let vmcoreinfo_prefix = b"OSRELEASE=";
    let page = (0..fake.ram.len())
        .step_by(4096)
        .find(|at| fake.ram[*at..].starts_with(vmcoreinfo_prefix))
        .expect("find the VMCOREINFO page");
    fake.ram[page..page + 4096].fill(0);
    assert!(Kernel::open(&fake).is_err());
    let kernel_info = KernelInfo::from_cache(&cached_info, &fake).expect("the cache matches the kernel");
    assert_eq!(kernel_info.open_at(&fake).processes(), processes);
    assert_eq!(kernel_info.take_update(), None, "no new lookups");
    let banner =
        (0..fake.ram.len()).find(|at| fake.ram[*at..].starts_with(b"Linux version")).expect("find the kernel banner");
    fake.ram[banner + 14] = b'7';
    assert!(KernelInfo::from_cache(&cached_info, &fake).is_none());
}

#[test]
fn watch_reports_a_finding_at_the_second_check() {
    let fake = FakeKernel::sample();
    let mut watch = Watch::new(Thresholds::default(), None);
    assert_eq!(watch.check(&fake).expect("run the first check"), []);
    let reported = watch.check(&fake).expect("run the second check");
    let kinds = reported.iter().filter_map(|change| match change {
        Change::Found(finding) => Some(finding.kind),
        Change::Resolved(_) => None,
    });
    let kinds: Vec<_> = kinds.collect();
    assert_eq!(kinds, ["hung-task"]);
}

#[test]
fn forged_vmcoreinfo_is_ignored() {
    let mut fake = FakeKernel::sample();
    let forged = b"OSRELEASE=6.12-forged\nSYMBOL(kallsyms_names)=1000\n\0";
    fake.ram[3 * 4096..][..forged.len()].copy_from_slice(forged);
    assert_eq!(Kernel::open(&fake).expect("open the genuine kernel").release(), "6.12-toy");
}

#[test]
fn queries_terminate_with_any_word_corrupted() {
    let intact = FakeKernel::sample();
    let expected = run_all_queries(&intact).expect("query the intact kernel");
    let mut fake = FakeKernel::sample();
    let words: Vec<usize> = (0..intact.ram.len()).step_by(8).filter(|at| intact.ram[*at..at + 8] != [0; 8]).collect();
    // Corrupt values: a self-pointer, another pointer, null, and out of range.
    let other_pointer =
        u64::from_le_bytes(intact.ram[words[words.len() / 2]..][..8].try_into().expect("the slice has eight bytes"));
    let mut changed = 0;
    for (index, at) in words.iter().enumerate() {
        let self_pointer = 0xffff_ffff_8000_0000 + *at as u64;
        let corrupt = [self_pointer, other_pointer, 0, u64::MAX, self_pointer - 16][index % 5];
        fake.ram[*at..at + 8].copy_from_slice(&corrupt.to_le_bytes());
        changed += usize::from(run_all_queries(&fake) != Ok(expected));
        fake.ram[*at..at + 8].copy_from_slice(&intact.ram[*at..at + 8]);
    }
    assert!(changed > 100, "too few corruptions had an effect: {changed} of {}", words.len());
}

/// A fuzzing regression: BTF that declares four gigabytes of elements in each module.
#[test]
fn array_length_is_limited_by_its_structure() {
    let mut fake = FakeKernel::sample();
    fake.set_array_lengths(2, u32::MAX / 16);
    run_all_queries(&fake).expect("query the corrupted kernel");
}

#[test]
fn random_corruption_causes_no_overflow() {
    let intact = FakeKernel::sample();
    let words: Vec<usize> = (0..intact.ram.len()).step_by(8).filter(|at| intact.ram[*at..at + 8] != [0; 8]).collect();
    let mut fake = FakeKernel::sample();
    let mut random = Xorshift(88_172_645_463_325_252);
    let mut opened = 0;
    for _ in 0..5000 {
        fake.ram.copy_from_slice(&intact.ram);
        for _ in 0..=random.below(12) {
            // Corrupt only the second half, which holds the structures rather than the BTF.
            let mut random_word = || words[words.len() / 2 + random.below(words.len() as u64 / 2) as usize];
            let at = random_word();
            let to = random_word();
            let corrupt = match random.below(4) {
                0 | 1 => 0xffff_ffff_8000_0000 + to as u64 + random.below(4) * 8,
                2 => u64::from_le_bytes(intact.ram[to..to + 8].try_into().expect("the slice has eight bytes")),
                _ => u64::MAX >> random.below(64),
            };
            fake.ram[at..at + 8].copy_from_slice(&corrupt.to_le_bytes());
        }
        opened += usize::from(run_all_queries(&fake).is_ok());
    }
    assert!(opened > 500, "too few corrupted kernels could be opened: {opened}");
}
