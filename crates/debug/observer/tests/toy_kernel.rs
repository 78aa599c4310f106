//! Every view of a kernel that is small enough to be written down, and of what is left of it when it lies.

#[path = "../../../../tests/chance.rs"]
mod chance;
mod toy;

use chance::Xorshift;
use pollux_observer::detect::Thresholds;
use pollux_observer::detect::watch::{Change, Watch};
use pollux_observer::{Facts, Kernel, Look, NotLinux};
use toy::Toy;

/// Asks for everything.
fn look_at_all(look: &dyn Look) -> Result<usize, NotLinux> {
    let kernel = Kernel::open(look)?;
    let leaders = kernel.leaders();
    let each = leaders
        .iter()
        .map(|task| kernel.files(task).len() + kernel.stack(task).len() + kernel.threads(task).len())
        .chain(leaders.iter().map(|task| kernel.mappings(task).len()));
    let all = [kernel.processes().len(), kernel.log().len(), kernel.modules().len(), kernel.mounts().len()];
    let _ = (kernel.system(), kernel.check(&Thresholds::default()), kernel.doubts());
    let mut watch = Watch::new(Thresholds::default(), None);
    let _ = (watch.look(look)?, watch.look(look)?);
    Ok(all.iter().sum::<usize>() + kernel.sockets().len() + each.sum::<usize>())
}

#[test]
fn every_view_shows_what_is_in_the_kernel() {
    let toy = Toy::guest();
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
    let shown: Vec<_> =
        mounts.iter().map(|m| [&m.device, &m.path, &m.kind, &m.options].map(String::as_str)).collect();
    assert_eq!(shown, [["/dev/vda", "/", "ext4", "rw"], ["tmpfs", "/run", "ext4", "rw"]]);
    let init = kernel.leader(1).expect("it is there");
    let file = &kernel.files(&init)[0];
    assert_eq!((file.fd, file.mode.as_str(), file.name.as_str(), file.position), (1, "rw", "/run/lock", 7));
    let mappings = kernel.mappings(&init);
    let shown: Vec<_> =
        mappings.iter().map(|m| (m.start, m.mode.as_str(), m.offset, m.name.as_str())).collect();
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
    let standing = kernel.standing(&init).expect("it sleeps");
    assert_eq!(standing.get("pc"), Some(0xffff_ffff_8000_2104));
    assert_eq!((standing.get("tp"), standing.get("satp").map(|satp| satp >> 60)), (Some(init.addr), Some(8)));
    let socket = &kernel.sockets()[0];
    assert_eq!((socket.state.as_str(), socket.local.as_str()), ("LISTEN", "0.0.0.0:6379"));
    assert_eq!(kernel.system().up_ns, 21_000_000_000);
    let found = kernel.check(&Thresholds::default());
    let found: Vec<_> = found.iter().map(|found| (found.detector, found.what.as_str())).collect();
    assert_eq!(found, [("hang", "touch has waited for 12 s, and cannot even be killed")]);
    assert_eq!(kernel.doubts(), Vec::<String>::new());
}

#[test]
fn a_kernel_that_was_looked_at_before_needs_no_tables_and_another_one_is_not_taken_for_it() {
    let mut toy = Toy::guest();
    let first = Kernel::open(&toy).expect("a kernel");
    let (processes, facts) = (first.processes(), first.facts());
    let known = facts.news().expect("all of it is new");
    assert_eq!(facts.news(), None);
    drop((first, facts));
    // What its tables were is gone.
    let tables = b"OSRELEASE=";
    let page = (0..toy.ram.len()).step_by(4096).find(|at| toy.ram[*at..].starts_with(tables)).expect("there");
    toy.ram[page..page + 4096].fill(0);
    assert!(Kernel::open(&toy).is_err());
    let facts = Facts::remember(&known, &toy).expect("the same kernel");
    assert_eq!(facts.at(&toy).processes(), processes);
    assert_eq!(facts.news(), None, "nothing else was asked");
    let banner = (0..toy.ram.len()).find(|at| toy.ram[*at..].starts_with(b"Linux version")).expect("there");
    toy.ram[banner + 14] = b'7';
    assert!(Facts::remember(&known, &toy).is_none());
}

#[test]
fn an_observer_that_stays_tells_what_it_has_seen_twice() {
    let toy = Toy::guest();
    let mut watch = Watch::new(Thresholds::default(), None);
    assert_eq!(watch.look(&toy).expect("a kernel"), []);
    let told = watch.look(&toy).expect("a kernel");
    let kinds = told.iter().filter_map(|change| match change {
        Change::Found(finding) => Some(finding.kind),
        Change::Over(_) => None,
    });
    let kinds: Vec<_> = kinds.collect();
    assert_eq!(kinds, ["hung-task"]);
}

#[test]
fn a_page_that_a_program_has_forged_is_not_believed() {
    let mut toy = Toy::guest();
    let forged = b"OSRELEASE=6.12-forged\nSYMBOL(kallsyms_names)=1000\n\0";
    toy.ram[3 * 4096..][..forged.len()].copy_from_slice(forged);
    assert_eq!(Kernel::open(&toy).expect("the other one").release(), "6.12-toy");
}

#[test]
fn whatever_word_of_the_kernel_lies_every_view_ends() {
    let whole = Toy::guest();
    let expected = look_at_all(&whole).expect("a kernel");
    let mut toy = Toy::guest();
    let words: Vec<usize> =
        (0..whole.ram.len()).step_by(8).filter(|at| whole.ram[*at..at + 8] != [0; 8]).collect();
    // To itself, to another structure, nowhere, far too much.
    let some = u64::from_le_bytes(whole.ram[words[words.len() / 2]..][..8].try_into().expect("a word"));
    let mut changed = 0;
    for (index, at) in words.iter().enumerate() {
        let own = 0xffff_ffff_8000_0000 + *at as u64;
        let lie = [own, some, 0, u64::MAX, own - 16][index % 5];
        toy.ram[*at..at + 8].copy_from_slice(&lie.to_le_bytes());
        changed += usize::from(look_at_all(&toy) != Ok(expected));
        toy.ram[*at..at + 8].copy_from_slice(&whole.ram[*at..at + 8]);
    }
    assert!(changed > 100, "the lies reach what is looked at: {changed} of {}", words.len());
}

/// Found by fuzzing: an array of four thousand million parts in each module.
#[test]
fn an_array_has_no_more_elements_than_its_structure_has_room_for() {
    let mut toy = Toy::guest();
    let words: Vec<usize> =
        (0..toy.ram.len()).step_by(8).filter(|at| toy.ram[*at..at + 8] != [0; 8]).collect();
    for (at, to, behind) in [(2047, 2048, 24), (187, 0, 0)] {
        let [at, to] = [at, to].map(|word| words[word % words.len()]);
        let lie = 0xffff_ffff_8000_0000 + to as u64 + behind;
        toy.ram[at..at + 8].copy_from_slice(&lie.to_le_bytes());
    }
    look_at_all(&toy).expect("a kernel, within a moment");
}

#[test]
fn whatever_words_lie_together_no_number_is_too_large() {
    let whole = Toy::guest();
    let words: Vec<usize> =
        (0..whole.ram.len()).step_by(8).filter(|at| whole.ram[*at..at + 8] != [0; 8]).collect();
    let (mut toy, mut random, mut opened) = (Toy::guest(), Xorshift(88_172_645_463_325_252), 0);
    for _ in 0..5000 {
        toy.ram.copy_from_slice(&whole.ram);
        for _ in 0..=random.below(12) {
            // The types come first, the structures behind them.
            let mut any = || words[words.len() / 2 + random.below(words.len() as u64 / 2) as usize];
            let (at, to) = (any(), any());
            let lie = match random.below(4) {
                0 | 1 => 0xffff_ffff_8000_0000 + to as u64 + random.below(4) * 8,
                2 => u64::from_le_bytes(whole.ram[to..to + 8].try_into().expect("a word")),
                _ => u64::MAX >> random.below(64),
            };
            toy.ram[at..at + 8].copy_from_slice(&lie.to_le_bytes());
        }
        opened += usize::from(look_at_all(&toy).is_ok());
    }
    assert!(opened > 500, "{opened}");
}
