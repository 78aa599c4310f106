//! `pollux observe` against the guest itself: what it sees from outside is what `ps`, `lsmod`, `ss` and `/proc` say inside.
//! That needs Debian, as `debian.rs` does; that no observer disturbs what it looks at does not.

use crate::common::guest::*;
use crate::common::*;
use pollux_api::Response;
use pollux_machine::{Build, Freeze, OwnMemory, Restore};
use pollux_observer::detect::Thresholds;
use pollux_observer::{Frozen, Kernel, Look, Registers};
use pollux_riscv::Computer;
use pollux_types::Icount;
use pollux_vmm::inspect::Window;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::ops::Range;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

/// Words of a line, one blank between them.
fn words(line: &str) -> String {
    line.split_whitespace().collect::<Vec<_>>().join(" ")
}

fn observe(dir: &Path, target: &str, view: &[&str]) -> Value {
    serde_json::from_str(&succeed(dir, &[&["observe", "--json", target], view].concat())).expect("JSON")
}

/// A field of every object, as text.
fn fields(objects: &Value, names: &[&str]) -> Vec<String> {
    let text = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let line = |object: &Value| names.iter().map(|name| text(&object[*name])).collect::<Vec<_>>().join(" ");
    objects.as_array().expect("a list").iter().map(line).collect()
}

/// What the guest says of itself.
struct Said {
    processes: Vec<String>,
    modules: Vec<String>,
    mounts: Vec<String>,
    listening: Vec<String>,
    log: Vec<String>,
    files: Vec<String>,
    maps: Vec<String>,
    stack: Vec<String>,
    proc: [(&'static str, Vec<String>); 5],
    redis: String,
}

impl Said {
    fn by(vm: &mut Vm) -> Self {
        vm.wait_for_shell();
        let redis = vm.ask("pidof redis-server").concat();
        let links =
            format!("for f in $(ls /proc/{redis}/fd | sort -n); do readlink /proc/{redis}/fd/$f; done");
        Self {
            modules: vm.ask("lsmod | tail -n +2"),
            mounts: vm.ask("cat /proc/mounts"),
            listening: vm.ask("ss -Htlnp | awk '{print $4}'"),
            log: vm.ask("dmesg"),
            files: vm.ask(&links),
            maps: vm.ask(&format!("cat /proc/{redis}/maps")),
            stack: vm.ask("cat /proc/1/stack"),
            proc: ["version", "cmdline", "1/comm", "1/environ", "1/status"]
                .map(|file| (file, vm.ask(&format!(r"tr '\0' '\n' < /proc/{file}")))),
            processes: vm.ask("ps -eo pid,ppid,uid,rss,comm --no-headers"),
            redis,
        }
    }

    /// Compares it with what is seen from outside.
    fn check(&self, dir: &Path, target: &str) {
        let see = |view: &[&str]| observe(dir, target, view);
        for (file, said) in &self.proc {
            let seen: Vec<String> = serde_json::from_value(see(&["cat-proc", file])).expect("lines");
            assert!(!seen.is_empty() && seen.iter().all(|line| said.contains(line)), "{seen:?}\n{said:?}");
        }
        // The kernel's threads come and go whenever it likes, and so does `ps`.
        let lasting = |lines: &[String], of_kernel: bool| -> BTreeSet<String> {
            let lines = lines.iter().map(|line| words(line)).filter(|line| {
                let parent = line.split(' ').nth(1);
                (parent == Some("2")) == of_kernel && !line.ends_with(" ps") && !line.ends_with(" bash")
            });
            lines.collect()
        };
        let processes = see(&["ps"]);
        let seen = fields(&processes, &["pid", "ppid", "uid", "rss_kib", "comm"]);
        assert_eq!(lasting(&seen, false), lasting(&self.processes, false));
        let threads = [&seen, &self.processes].map(|lines| lasting(lines, true));
        let both = threads[0].intersection(&threads[1]).count();
        assert!(both + 5 >= threads[1].len() && both > 15, "{threads:?}");
        assert!(seen.len() > 30, "{seen:?}");
        let modules = see(&["modules"]);
        let users = |module: &Value| fields(&module["used_by"], &[]).len();
        let seen = fields(&modules, &["name", "size", "uses"]);
        let inside =
            self.modules.iter().map(|line| line.split_whitespace().take(3).collect::<Vec<_>>().join(" "));
        assert_eq!(seen, inside.collect::<Vec<_>>());
        assert!(modules.as_array().expect("a list").iter().any(|module| users(module) > 0), "{modules}");
        let mounts = fields(&see(&["mounts"]), &["device", "path", "kind", "options"]);
        assert_eq!(mounts.len(), self.mounts.len());
        mounts
            .iter()
            .zip(&self.mounts)
            .for_each(|(seen, said)| assert!(said.starts_with(seen), "{seen}\n{said}"));
        let sockets = see(&["sockets"]);
        let listening = fields(&sockets, &["state", "local"]).into_iter();
        let listening: Vec<String> =
            listening.filter_map(|line| Some(line.strip_prefix("LISTEN ")?.into())).collect();
        let tcp: Vec<String> = listening.into_iter().filter(|local| local.contains(':')).collect();
        assert_eq!(tcp, self.listening);
        assert!(sockets.to_string().contains(&format!("\"pid\":{}", self.redis)), "{sockets}");
        let log = fields(&see(&["dmesg"]), &["text"]).join("\n");
        let text = |line: &String| line.split_once("] ").map_or(line.clone(), |(_, text)| text.into());
        let said = self.log.iter().map(text).collect::<Vec<_>>().join("\n");
        assert!(log.starts_with(&said), "{log}\n\n{said}");
        assert_eq!(fields(&see(&["files", &self.redis]), &["name"]), self.files);
        let number = |field: &Value| field.as_u64().expect("a number");
        let maps = see(&["maps", &self.redis]);
        let maps = maps.as_array().expect("a list").iter().map(|mapping| {
            let [start, end, offset] = ["start", "end", "offset"].map(|field| number(&mapping[field]));
            let [mode, name] = ["mode", "name"].map(|field| mapping[field].as_str().expect("text"));
            format!("{start:x}-{end:x} {mode} {offset:08x} {name}").trim_end().to_owned()
        });
        // Without the file's device and number.
        let said = self.maps.iter().map(|line| {
            let words: Vec<&str> = line.split_whitespace().collect();
            [&words[..3], &words[5..]].concat().join(" ")
        });
        assert_eq!(maps.collect::<Vec<_>>(), said.collect::<Vec<_>>());
        let stack = see(&["stack", "1"]);
        let said: Vec<&str> = self.stack.iter().map(|line| line.trim_start_matches("[<0>] ")).collect();
        assert_eq!(stack[0]["stack"], serde_json::json!(said));
        let load = &see(&["top"])["system"];
        assert_eq!(
            (load["hostname"].as_str(), load["cpu"]["some"].is_array()),
            (Some("pollux"), true),
            "{load}"
        );
    }
}

#[test]
#[ignore = "needs a Debian image, gdb-multiarch and binutils"]
fn what_is_seen_from_outside_is_what_the_guest_says_of_itself() {
    pollux_testing::require!("gdb-multiarch");
    let image = image();
    let dir = tempfile::tempdir().expect("a directory");
    let f = dir.path();
    let disk = fresh_disk(image, f.join("disk.img"));
    let (log, end) = (f.join("log").display().to_string(), f.join("end").display().to_string());
    let args = [strings(&["--log", &log]), kernel_args(image, &disk)].concat();
    let mut vm = Vm::start(f, &["debug", "record"], &args);
    let said = Said::by(&mut vm);
    let run = |args: &[&str]| succeed(f, args);
    run(&["stop", "vm", "--force"]);
    assert!(vm.process.wait(Duration::from_secs(30)).is_some(), "{}", vm.process.log());
    run(&["debug", "replay", &log, "--quiet", "--snapshot", &end]);
    said.check(f, &end);
    assert_eq!(observe(f, &end, &["check"]), serde_json::json!([]), "a guest that is well");
    intruders_are_found(Path::new(&end));
    the_last_task_that_ended_is_named(f, &log);
    programs_are_on_the_timeline(f, &log);
    a_profile_says_who_has_computed(f, &log);
    other_tools_read_the_kernel(f, &end);
    gdb_has_a_thread_for_each_task(f, &log);
    let early = observe(f, &log, &["--at", "200000000", "dmesg"]);
    let first = early[0]["text"].as_str().expect("a line");
    assert!(first.starts_with("Linux version"), "{first}");
}

/// Every command that the guest was asked has ended by then.
fn the_last_task_that_ended_is_named(dir: &Path, log: &str) {
    let (code, said) = pollux(dir, &["debug", "last-call", log, "do_exit", "--json"]);
    assert_eq!(code, Some(0), "{said}");
    let event: Value = serde_json::from_str(&said).expect("JSON");
    let text = |name: &str| event[name].as_str().expect("text").to_owned();
    assert!(text("place").starts_with("do_exit"), "{said}");
    assert!(text("at_work").ends_with(", kernel") && text("at_work").contains('('), "{said}");
}

/// `ps` was the last command but one.
fn programs_are_on_the_timeline(dir: &Path, log: &str) {
    let (code, said) = pollux(dir, &["debug", "timeline", log, "--json"]);
    assert_eq!(code, Some(0), "{said}");
    let events: Vec<Value> = said.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect();
    let begun = events.iter().find(|event| event["program"] == "/usr/bin/ps").expect("it was started");
    let is_its = |event: &&Value| event["task"]["pid"] == begun["task"]["pid"] && event["what"] == "ends";
    let ended = events.iter().find(is_its).expect("it has ended");
    assert_eq!((&ended["status"], &ended["task"]["comm"]), (&0.into(), &"ps".into()), "{ended}");
    assert!(begun["icount"].as_u64() < ended["icount"].as_u64());
    assert!(events.iter().any(|event| event["program"] == "/usr/bin/redis-server"), "{said}");
    for (question, event) in
        [(["last-exec", "ps"], begun), (["last-exit", &ended["task"]["pid"].to_string()], ended)]
    {
        let (_, said) = pollux(dir, &["debug", question[0], log, question[1], "--json"]);
        assert_eq!(&serde_json::from_str::<Value>(&said).expect(&said), event);
    }
    let sum = |of: &str, way: usize| events.iter().filter_map(|event| event[of][way].as_u64()).sum::<u64>();
    assert!(
        sum("disk_bytes", 0) > 1 << 20 && (1..sum("console_bytes", 1)).contains(&sum("console_bytes", 0))
    );
}

/// Each sample is attributed, and a second run gives the same result.
fn a_profile_says_who_has_computed(dir: &Path, log: &str) {
    let words = ["debug", "profile", log, "--every", "2000000", "--json"];
    let (code, said) = pollux(dir, &words);
    assert_eq!(code, Some(0), "{said}");
    let profile: Value = serde_json::from_str(&said).expect("JSON");
    let sum = |table: &str, of: &dyn Fn(&Value) -> u64| {
        profile[table].as_object().expect("a table").values().map(of).sum::<u64>()
    };
    let number = |value: &Value| value.as_u64().expect("a number");
    let [user, kernel] = ["user", "kernel"].map(|part| sum("programs", &|share| number(&share[part])));
    assert_eq!(user + kernel, number(&profile["samples"]), "{said}");
    assert_eq!(kernel, sum("functions", &number), "{said}");
    assert!(user > 10 && kernel > 10 && !profile["programs"]["redis-server"].is_null(), "{said}");
    assert_eq!(pollux(dir, &words), (code, said));
}

/// binutils know the symbols and the core file, and both agree with the machine's memory.
fn other_tools_read_the_kernel(dir: &Path, snapshot: &str) {
    let files = ["symbols", "core"].map(|view| (view, dir.join(view).display().to_string()));
    for (view, file) in &files {
        let (code, said) = pollux(dir, &["observe", snapshot, view, file]);
        assert_eq!(code, Some(0), "{said}");
        let (code, said) = pollux(dir, &["observe", snapshot, view, file]);
        assert!(code == Some(1) && said.contains("exists"), "written over nothing: {said}");
    }
    let run = |tool: &str, words: &[&str]| {
        let output = Command::new(tool).args(words).output().expect("binutils are there");
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    let symbols = run("riscv64-linux-gnu-nm", &[&files[0].1]);
    let address = |name: &str| {
        let line =
            symbols.lines().find(|line| line.split_whitespace().nth(2) == Some(name)).expect("a symbol");
        u64::from_str_radix(&line[..16], 16).expect("an address")
    };
    assert!(address("_stext") < address("do_exit") && address("do_exit") < address("_etext"));
    let banner = address("linux_banner");
    let (start, end) = (format!("--start-address={banner:#x}"), format!("--stop-address={:#x}", banner + 16));
    let found = run("riscv64-linux-gnu-objdump", &["-s", &start, &end, &files[1].1]);
    assert!(found.contains("Linux version"), "{found}");
    let notes = run("riscv64-linux-gnu-readelf", &["--notes", &files[1].1]);
    assert!(notes.contains("VMCOREINFO") && notes.contains("NT_PRSTATUS"), "{notes}");
}

/// Where it stands, with the way that led there: by the symbols that were written before.
fn gdb_has_a_thread_for_each_task(dir: &Path, log: &str) {
    let (code, said) = pollux(dir, &["debug", "last-call", log, "do_exit", "--json"]);
    assert_eq!(code, Some(0), "{said}");
    let event: Value = serde_json::from_str(&said).expect("JSON");
    let (go, symbols) = (format!("monitor go {}", event["icount"]), dir.join("symbols"));
    let symbols = format!("symbol-file {}", symbols.display());
    let refresh = "maintenance flush register-cache";
    let said = gdb(
        log,
        &[&go, refresh, &symbols, "info threads", "thread 3", "backtrace", "thread 1", "reverse-stepi"],
    );
    let said = said.join("\n");
    for words in ["redis-server (", "kthreadd (2)", "in kthreadd ()", "in ret_from_fork"] {
        assert!(said.contains(words), "{words}: {said}");
    }
    assert!(!said.contains("without sending a thread-id"), "{said}");
}

#[test]
#[ignore = "needs a Debian image"]
fn both_sides_of_a_pair_show_what_the_guest_says_while_it_runs() {
    let dir = tempfile::tempdir().expect("a directory");
    let f = dir.path();
    let (mut vm, _backup) = debian_pair(f, &[], &[]);
    let said = Said::by(&mut vm);
    // What was said has reached the backup before it was said.
    said.check(f, "backup");
    said.check(f, "vm");
    assert_eq!(status(f, "vm").expect("it answers").role, Role::Primary, "{}", vm.process.log());
}

/// All of a machine's memory.
fn read_all(window: &mut Window) -> Vec<u8> {
    let (start, end) = window.moment.memory;
    let mut all = vec![0; (end - start) as usize];
    for (addr, part) in (start..).step_by(128 << 10).zip(all.chunks_mut(128 << 10)) {
        assert!(window.read(addr, part).expect("an answer"), "{addr:#x}");
    }
    all
}

#[test]
fn observers_see_one_instant_and_hang_die_and_talk_nonsense_without_harm() {
    let pair = Pair::start(&Options::default());
    let mut client = pair.client();
    let count = |client: &mut Client| client.call("INC", "", TIMEOUT).expect("the guest answers");
    for instance in ["vm", "backup"] {
        let replica = replica(&pair.dir, instance);
        let mut window = Window::open(&replica).expect("a session");
        let before = read_all(&mut window);
        for _ in 0..20 {
            count(&mut client);
            // A silent session would be ended.
            assert!(!window.read(0, &mut [0; 8]).expect("a response"), "no memory is there");
        }
        assert!(before == read_all(&mut window), "{instance}: the guest runs on, and the instant stays");
        assert!(before.iter().any(|byte| *byte != 0));
        assert_eq!(window.find(0, "no page begins so").expect("an answer"), None);
        drop(window);
        let later = read_all(&mut Window::open(&replica).expect("a session"));
        assert!(before != later, "{instance}: another instant");
        // One client stays silent, one disconnects and one sends garbage; the next one is served all the same.
        let open = || {
            let (response, connection) = replica.open(ReplicaRequest::Inspect).expect("a session");
            assert!(matches!(response, Response::Frozen(_)), "{response:?}");
            connection
        };
        let _silent = open();
        drop(open());
        let mut garbage = open();
        garbage.stream().write_all(b"{\"read\":[1]}\n").expect("sent");
        garbage.receive().expect_err("the session ends");
        count(&mut client);
        read_all(&mut Window::open(&replica).expect("a session"));
    }
    let (_, error) = fail(&pair.dir, &["observe", "vm", "ps"]);
    assert!(error.message.contains("no hart uses page tables"), "{error}");
    assert_eq!(fail(&pair.dir, &["observe", "vm", "ps", "--at", "1"]).1.code, ErrorCode::Unsupported);
    let (primary, backup) = (pair.primary_status().expect("it runs"), pair.backup_status().expect("it runs"));
    assert_eq!((primary.role, backup.role), (Role::Primary, Role::Backup));
}

/// A machine in whose memory some words are others: what a kernel module would do that hides something.
struct Changed<'a> {
    look: &'a dyn Look,
    words: BTreeMap<u64, u64>,
}

impl Look for Changed<'_> {
    fn icount(&self) -> Icount {
        self.look.icount()
    }
    fn memory(&self) -> Range<u64> {
        self.look.memory()
    }
    fn harts(&self) -> Vec<Registers> {
        self.look.harts()
    }
    fn read(&self, addr: u64, to: &mut [u8]) -> bool {
        let is_there = self.look.read(addr, to);
        for (at, word) in &self.words {
            for (at, byte) in (*at..).zip(word.to_le_bytes()) {
                if let Some(place) = at.checked_sub(addr).and_then(|offset| to.get_mut(offset as usize)) {
                    *place = byte;
                }
            }
        }
        is_there
    }
}

/// Takes a process and a module off their lists and turns a system call, in the memory of a Debian that is well.
fn intruders_are_found(snapshot: &Path) {
    let mut builder = Computer::builder(Box::new(OwnMemory));
    builder.push(&std::fs::read(snapshot).expect("the snapshot")).expect("a snapshot");
    let mut machine = builder.finish().expect("a machine");
    machine.freeze();
    let look = Frozen::new(&machine);
    let kernel = Kernel::open(&look).expect("a kernel");
    let found = |at: u64, word: u64| {
        let words = BTreeMap::from([(kernel.physical(at).expect("memory"), word)]);
        let changed = Changed { look: &look, words };
        let found = Kernel::open(&changed).expect("a kernel").check(&Thresholds::default());
        assert_eq!(found.len(), 1, "{found:?}");
        assert_eq!(found[0].detector, "intrusion");
        found[0].what.clone()
    };
    let leaders = kernel.leaders();
    let redis = leaders.iter().position(|task| task.text("comm").is_some_and(|comm| comm == "redis-server"));
    let redis = redis.expect("it runs");
    let before = leaders[redis - 1].addr_of("tasks").expect("a field");
    let hidden = found(before, leaders[redis].num("tasks.next").expect("a field"));
    assert!(hidden.contains("process redis-server is hidden"), "{hidden}");
    let modules = kernel.symbol("modules").expect("a list");
    let second = kernel.word(modules).and_then(|first| kernel.word(first)).expect("two modules");
    let hidden = found(modules, second);
    assert!(hidden.contains(&format!("module {} is hidden", kernel.modules()[0].name)), "{hidden}");
    let calls = kernel.symbol("sys_call_table").expect("a table");
    let turned = found(calls + 61 * 8, kernel.modules()[0].base + 16);
    assert_eq!(turned, "system call 61 leads out of the kernel");
}

#[test]
#[ignore = "needs a Debian image"]
fn a_hang_and_a_panic_of_a_real_guest_are_found_and_named() {
    let image = image();
    let dir = tempfile::tempdir().expect("a directory");
    let f = dir.path();
    let disk = fresh_disk(image, f.join("disk.img"));
    let mut vm = Vm::start(f, &["run"], &kernel_args(image, &disk));
    vm.wait_for("root@pollux");
    let find = |what: &str| {
        eventually(what, || {
            let found = observe(f, "vm", &["check", "--hung", "2s"]);
            found
                .as_array()?
                .iter()
                .find(|finding| finding["what"].as_str().is_some_and(|w| w.contains(what)))
                .cloned()
        })
    };
    assert_eq!(observe(f, "vm", &["check"]), serde_json::json!([]));
    // A shell for the peer of a connection, and a program without a file.
    vm.type_line("exec 9<>/dev/tcp/127.0.0.1/6379; { sh <&9 >&9 & }; exec 9<&-");
    assert_eq!(find("sh does what 127.0.0.1:6379 says")["detector"], "intrusion");
    vm.type_line("pkill -x sh; cp /bin/sleep /tmp/x && { /tmp/x 999 & } && sleep 1; rm /tmp/x");
    let lost = find("x runs, and its program is gone");
    assert_eq!(lost["evidence"][0], "/tmp/x (deleted)");
    // Connections that are not accepted: one more than may wait.
    vm.type_line(
        "pkill -x x; pkill -STOP redis; for i in $(seq 512); do exec {c}<>/dev/tcp/127.0.0.1/6379; done",
    );
    let full = find("connections at 0.0.0.0:6379");
    assert!(full["evidence"].to_string().contains("redis-server"), "{full}");
    vm.type_line("pkill -CONT redis");
    // One that stays tells it, too, and does what it was told to.
    let heard = f.join("heard").display().to_string();
    let told = [
        "observe",
        "vm",
        "watch",
        "--hung",
        "2s",
        "--json",
        "--on",
        &format!("hung-task=exec:cat > {heard}"),
    ];
    let watcher = spawn(f, "watcher", &[], &strings(&told));
    // A write to a frozen file system blocks uninterruptibly.
    vm.type_line("fsfreeze -f / && { touch /stuck & }");
    let hung = find("touch has waited for");
    assert_eq!((hung["detector"].as_str(), hung["kind"].as_str()), (Some("hang"), Some("hung-task")));
    assert!(hung["evidence"].to_string().contains("percpu_rwsem_wait"), "{hung}");
    let json = eventually("the command hears of it", || {
        serde_json::from_str::<Value>(&std::fs::read_to_string(&heard).ok()?).ok()
    });
    assert_eq!((json["event"].as_str(), json["workload"].as_str()), (Some("found"), Some("vm")));
    let shown = || {
        status(f, "vm").ok().filter(|status| {
            status.findings.clone().unwrap_or_default().concat().contains("touch has waited")
        })
    };
    eventually("the status has it", shown);
    a_copy_shows_that_thawing_helps(f);
    assert!(find("touch has waited for").is_object());
    drop(watcher);
    // It stands there then, instead of starting anew.
    vm.type_line("fsfreeze -u /; echo 0 > /proc/sys/kernel/panic; echo c > /proc/sysrq-trigger");
    let panic = find("the kernel has panicked");
    assert!(panic["evidence"].to_string().contains("sysrq triggered crash"), "{panic}");
}

fn a_copy_shows_that_thawing_helps(f: &Path) {
    let (code, said) =
        pollux(f, &["debug", "what-if", "vm", "--type", "fsfreeze -u /", "--for", "25s", "--json"]);
    let told: Value =
        serde_json::from_str(said.lines().find(|line| line.starts_with('{')).expect(&said)).expect("JSON");
    let mut fates = told["findings"].as_array().expect("a list").iter();
    let touch = fates.find(|fate| fate["what"].to_string().contains("touch"));
    let over = &touch.expect(&said)["over_s"];
    assert!(over[0].is_null() && over[1].is_u64() && code == Some(0), "{said}");
}
