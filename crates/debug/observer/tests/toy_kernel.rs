//! Tests every view on a minimal kernel, both intact and corrupted.

#[path = "../../../../tests/prng.rs"]
mod prng;
mod toy;

use pollux_observer::detect::Thresholds;
use pollux_observer::detect::watch::{Change, Watch};
use pollux_observer::{InspectError, Kernel, KernelInfo, MemoryView};
use prng::Xorshift;
use toy::ToyKernel;

/// Runs every view, and returns the total number of results.
fn run_all_views(view: &dyn MemoryView) -> Result<usize, InspectError> {
    let kernel = Kernel::open(view)?;
    let leaders = kernel.leaders();
    let each = leaders
        .iter()
        .map(|task| kernel.files(task).len() + kernel.stack(task).len() + kernel.threads(task).len())
        .chain(leaders.iter().map(|task| kernel.mappings(task).len()));
    let all = [kernel.processes().len(), kernel.log().len(), kernel.modules().len(), kernel.mounts().len()];
    let _ = (kernel.system(), kernel.check(&Thresholds::default()), kernel.warnings());
    let mut watch = Watch::new(Thresholds::default(), None);
    let _ = (watch.check(view)?, watch.check(view)?);
    Ok(all.iter().sum::<usize>() + kernel.sockets().len() + each.sum::<usize>())
}

#[test]
fn views_match_the_kernel() {
    let toy = ToyKernel::guest();
    let kernel = Kernel::open(&toy).expect("a kernel");
    assert_eq!(kernel.release(), "6.12-toy");
    let processes = kernel.processes();
    let shown: Vec<_> = processes.iter().map(|p| (p.pid, p.uid, p.stat.as_str(), p.args.as_str())).collect();
    assert_eq!(shown, [(1, 100, "S", "[init]"), (2, 100, "I", "[kthreadd]"), (3, 100, "D", "[touch]")]);
    let log = kernel.log();
    assert_eq!((log[0].text.as_str(), log[0].level, log[0].time_ns), ("Linux is up", 6, 1_500_000_000));
    let module = &kernel.modules()[0];
    assert_eq!((module.name.as_str(), module.size, module.uses), ("castor", 0x2000, 0));
    let mounts = kernel.mounts();
    let shown: Vec<_> = mounts.iter().map(|m| [&m.device, &m.path, &m.kind, &m.options].map(String::as_str)).collect();
    assert_eq!(shown, [["/dev/vda", "/", "ext4", "rw"], ["tmpfs", "/run", "ext4", "rw"]]);
    let init = kernel.leader(1).expect("init exists");
    let file = &kernel.files(&init)[0];
    assert_eq!((file.fd, file.mode.as_str(), file.name.as_str(), file.position), (1, "rw", "/run/lock", 7));
    let mappings = kernel.mappings(&init);
    let shown: Vec<_> = mappings.iter().map(|m| (m.start, m.mode.as_str(), m.offset, m.name.as_str())).collect();
    let expected = [
        (0x1000, "r-xp", 0x2000, "/run/lock"),
        (0x3000, "rw-p", 0, "[heap]"),
        (0x9000, "rw-s", 0, "[vdso]"),
        (0xe000, "rw-p", 0, "[stack]"),
    ];
    assert_eq!(shown, expected);
    for mapping in &mappings {
        assert_eq!(kernel.mapping_at(&init, mapping.end - 1).as_ref(), Some(mapping));
    }
    assert_eq!([0, 0x8000, 0xf000, u64::MAX].map(|addr| kernel.mapping_at(&init, addr)), [const { None }; 4]);
    assert_eq!(kernel.stack(&init), ["handle_exception+0x4/0xf00", "handle_exception+0x8/0xf00"]);
    let saved = kernel.saved_registers(&init).expect("it sleeps");
    assert_eq!(saved.get("pc"), Some(0xffff_ffff_8000_2104));
    assert_eq!((saved.get("tp"), saved.get("satp").map(|satp| satp >> 60)), (Some(init.addr), Some(8)));
    let socket = &kernel.sockets()[0];
    assert_eq!((socket.state.as_str(), socket.local.as_str()), ("LISTEN", "0.0.0.0:6379"));
    assert_eq!(kernel.system().up_ns, 21_000_000_000);
    let found = kernel.check(&Thresholds::default());
    let found: Vec<_> = found.iter().map(|found| (found.detector, found.message.as_str())).collect();
    assert_eq!(found, [("hang", "touch has been in uninterruptible sleep for 12 s")]);
    assert_eq!(kernel.warnings(), Vec::<String>::new());
}

#[test]
fn cached_info_needs_no_tables_and_matches_only_its_kernel() {
    let mut toy = ToyKernel::guest();
    let first = Kernel::open(&toy).expect("a kernel");
    let (processes, facts) = (first.processes(), first.info());
    let known = facts.take_update().expect("a first inspection yields an update");
    assert_eq!(facts.take_update(), None);
    drop((first, facts));
    // Erase VMCOREINFO, so that only the cache can work.
    let tables = b"OSRELEASE=";
    let page =
        (0..toy.ram.len()).step_by(4096).find(|at| toy.ram[*at..].starts_with(tables)).expect("the VMCOREINFO page");
    toy.ram[page..page + 4096].fill(0);
    assert!(Kernel::open(&toy).is_err());
    let facts = KernelInfo::from_cache(&known, &toy).expect("the same kernel");
    assert_eq!(facts.at(&toy).processes(), processes);
    assert_eq!(facts.take_update(), None, "no new lookups");
    let banner = (0..toy.ram.len()).find(|at| toy.ram[*at..].starts_with(b"Linux version")).expect("the banner");
    toy.ram[banner + 14] = b'7';
    assert!(KernelInfo::from_cache(&known, &toy).is_none());
}

#[test]
fn watch_reports_a_finding_at_the_second_check() {
    let toy = ToyKernel::guest();
    let mut watch = Watch::new(Thresholds::default(), None);
    assert_eq!(watch.check(&toy).expect("a kernel"), []);
    let reported = watch.check(&toy).expect("a kernel");
    let kinds = reported.iter().filter_map(|change| match change {
        Change::Found(finding) => Some(finding.kind),
        Change::Resolved(_) => None,
    });
    let kinds: Vec<_> = kinds.collect();
    assert_eq!(kinds, ["hung-task"]);
}

#[test]
fn forged_vmcoreinfo_is_ignored() {
    let mut toy = ToyKernel::guest();
    let forged = b"OSRELEASE=6.12-forged\nSYMBOL(kallsyms_names)=1000\n\0";
    toy.ram[3 * 4096..][..forged.len()].copy_from_slice(forged);
    assert_eq!(Kernel::open(&toy).expect("the genuine kernel").release(), "6.12-toy");
}

#[test]
fn views_terminate_with_any_word_corrupted() {
    let intact = ToyKernel::guest();
    let expected = run_all_views(&intact).expect("a kernel");
    let mut toy = ToyKernel::guest();
    let words: Vec<usize> = (0..intact.ram.len()).step_by(8).filter(|at| intact.ram[*at..at + 8] != [0; 8]).collect();
    // Corrupt values: a self-pointer, another pointer, null, and out of range.
    let some = u64::from_le_bytes(intact.ram[words[words.len() / 2]..][..8].try_into().expect("a word"));
    let mut changed = 0;
    for (index, at) in words.iter().enumerate() {
        let own = 0xffff_ffff_8000_0000 + *at as u64;
        let corrupt = [own, some, 0, u64::MAX, own - 16][index % 5];
        toy.ram[*at..at + 8].copy_from_slice(&corrupt.to_le_bytes());
        changed += usize::from(run_all_views(&toy) != Ok(expected));
        toy.ram[*at..at + 8].copy_from_slice(&intact.ram[*at..at + 8]);
    }
    assert!(changed > 100, "too few corruptions had an effect: {changed} of {}", words.len());
}

/// A fuzzing regression: BTF that declares four billion elements in each module.
#[test]
fn array_length_is_limited_by_its_structure() {
    let mut toy = ToyKernel::guest();
    let words: Vec<usize> = (0..toy.ram.len()).step_by(8).filter(|at| toy.ram[*at..at + 8] != [0; 8]).collect();
    for (at, to, offset) in [(2047, 2048, 24), (187, 0, 0)] {
        let [at, to] = [at, to].map(|word| words[word % words.len()]);
        let corrupt = 0xffff_ffff_8000_0000 + to as u64 + offset;
        toy.ram[at..at + 8].copy_from_slice(&corrupt.to_le_bytes());
    }
    run_all_views(&toy).expect("a kernel");
}

#[test]
fn random_corruption_causes_no_overflow() {
    let intact = ToyKernel::guest();
    let words: Vec<usize> = (0..intact.ram.len()).step_by(8).filter(|at| intact.ram[*at..at + 8] != [0; 8]).collect();
    let (mut toy, mut random, mut opened) = (ToyKernel::guest(), Xorshift(88_172_645_463_325_252), 0);
    for _ in 0..5000 {
        toy.ram.copy_from_slice(&intact.ram);
        for _ in 0..=random.below(12) {
            // Corrupt only the second half, which holds the structures rather than the BTF.
            let mut any = || words[words.len() / 2 + random.below(words.len() as u64 / 2) as usize];
            let (at, to) = (any(), any());
            let corrupt = match random.below(4) {
                0 | 1 => 0xffff_ffff_8000_0000 + to as u64 + random.below(4) * 8,
                2 => u64::from_le_bytes(intact.ram[to..to + 8].try_into().expect("a word")),
                _ => u64::MAX >> random.below(64),
            };
            toy.ram[at..at + 8].copy_from_slice(&corrupt.to_le_bytes());
        }
        opened += usize::from(run_all_views(&toy).is_ok());
    }
    assert!(opened > 500, "{opened}");
}
