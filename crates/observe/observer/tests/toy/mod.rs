//! A fake kernel image for tests. It has its own BTF, with offsets that differ from any real kernel's.

use pollux_observer::btf::Btf;
use pollux_observer::{MemoryView, Registers};
use pollux_types::Icount;
use std::ops::Range;

const RAM: u64 = 0x8000_0000;
/// The kernel's virtual address of RAM.
const KERNEL: u64 = 0xffff_ffff_8000_0000;
const BYTES: usize = 1 << 20;
const PAGE: usize = 4096;
const ROOT: usize = PAGE;

/// Each structure's name, and its fields with their types.
const TYPES: &[(&str, &str)] = &[
    ("list_head", "next u64 prev u64"),
    ("hlist_node", "next u64 pprev u64"),
    ("kthread", "full_name u64 data u64"),
    ("percpu_counter", "count u64 counters u64"),
    ("maple_tree", "lock u64 ma_root u64"),
    ("maple_range_64", "parent u64 pivot u64*15 slot u64*16"),
    ("maple_arange_64", "parent u64 pivot u64*9 slot u64*10"),
    ("vm_area_struct", "vm_start u64 vm_end u64 vm_flags u64 vm_pgoff u64 vm_file u64 vm_ops u64 vm_private_data u64"),
    ("vm_special_mapping", "name u64"),
    (
        "mm_struct",
        "mm_mt maple_tree pgd u64 arg_start u64 arg_end u64 total_vm u64 locked_vm u64 rss_stat percpu_counter*4 \
         start_brk u64 brk u64 start_stack u64",
    ),
    ("upid", "nr u32 pad u32"),
    ("pid", "count u64 numbers upid*1"),
    ("signal_struct", "thread_head list_head nr_threads u32 pad u32 pids u64*4 tty u64 sum_sched_runtime u64"),
    ("cred", "euid u32 pad u32"),
    ("thread_struct", "ra u64 sp u64 s u64*12"),
    ("sched_entity", "sum_exec_runtime u64 exec_start u64"),
    ("thread_info", "kernel_sp u64"),
    ("pt_regs", "epc u64 sp u64"),
    ("rq", "clock u64 clock_task u64"),
    (
        "task_struct",
        "__state u32 flags u32 on_cpu u32 exit_state u32 pid u32 tgid u32 static_prio u32 pad u32 comm u8*16 tasks list_head \
         thread_node list_head se sched_entity mm u64 signal u64 real_parent u64 real_cred u64 worker_private u64 \
         start_boottime u64 files u64 fs u64 thread thread_struct stack u64 thread_info thread_info",
    ),
    ("module_memory", "base u64 size u32 pad u32"),
    ("module", "list list_head name u8*56 refcnt u32 pad u32 source_list list_head mem module_memory*2"),
    ("module_use", "source_list list_head source u64"),
    ("prb_desc_ring", "count_bits u32 pad u32 descs u64 infos u64 head_id u64 tail_id u64"),
    ("prb_data_ring", "size_bits u32 pad u32 data u64"),
    ("printk_ringbuffer", "desc_ring prb_desc_ring text_data_ring prb_data_ring"),
    ("prb_data_blk_lpos", "begin u64 next u64"),
    ("prb_desc", "state_var u64 text_blk_lpos prb_data_blk_lpos"),
    ("printk_info", "seq u64 ts_nsec u64 text_len u16 level u8 pad u8*5"),
    ("file_system_type", "name u64"),
    ("super_block", "s_type u64 s_flags u64"),
    ("vfsmount", "mnt_root u64 mnt_sb u64 mnt_flags u32 pad u32"),
    (
        "mount",
        "mnt vfsmount mnt_parent u64 mnt_mountpoint u64 mnt_mounts list_head mnt_child list_head mnt_devname u64 mnt_id u64",
    ),
    ("path", "mnt u64 dentry u64"),
    ("fs_struct", "root path"),
    ("qstr", "hash u64 name u64"),
    ("dentry", "d_hash hlist_node d_parent u64 d_name qstr d_sb u64"),
    ("inode", "i_ino u64 i_sb u64"),
    ("files_struct", "fdt u64"),
    ("fdtable", "max_fds u32 pad u32 fd u64"),
    ("file", "f_mode u32 pad u32 f_inode u64 f_path path f_pos u64 private_data u64"),
    ("socket", "sk u64"),
    (
        "sock_common",
        "skc_family u16 skc_state u8 pad u8 skc_num u16 skc_dport u16 skc_rcv_saddr u32 skc_daddr u32 skc_nulls_node hlist_node",
    ),
    ("sock", "__sk_common sock_common sk_protocol u16 sk_type u16 sk_ack_backlog u32 sk_max_ack_backlog u64"),
    ("inet_ehash_bucket", "chain u64"),
    ("inet_hashinfo", "ehash u64 ehash_mask u64"),
];

/// BTF kinds.
const INT: u32 = 1 << 24;
const ARRAY: u32 = 3 << 24;
const STRUCT: u32 = 4 << 24;
const SIZES: [(&str, u32); 4] = [("u8", 1), ("u16", 2), ("u32", 4), ("u64", 8)];

/// Encodes [`TYPES`] as BTF.
fn btf() -> Vec<u8> {
    let mut words = Vec::<u32>::new();
    let mut strings = vec![0u8];
    // The name, ID and size of each type so far.
    let mut known: Vec<(String, u32, u32)> = Vec::new();
    let mut count = 0;
    let mut name_of = |name: &str| {
        strings.extend(name.bytes().chain([0]));
        (strings.len() - name.len() - 1) as u32
    };
    for (name, size) in SIZES {
        words.extend([name_of(name), INT, size, size * 8]);
        count += 1;
        known.push((name.into(), count, size));
    }
    for (name, fields) in TYPES {
        let mut members = Vec::new();
        let mut at = 0;
        let fields: Vec<&str> = fields.split_whitespace().collect();
        for field in fields.chunks(2) {
            let (type_name, len) =
                field[1].split_once('*').map_or((field[1], None), |(type_name, len)| (type_name, Some(len)));
            let (_, mut number, mut size) =
                known.iter().find(|known| known.0 == type_name).expect("the field's type is defined earlier").clone();
            if let Some(len) = len.map(|len| len.parse::<u32>().expect("parse the array length")) {
                words.extend([0, ARRAY, 0, number, 1, len]);
                count += 1;
                number = count;
                size *= len;
            }
            members.extend([name_of(field[0]), number, at * 8]);
            at += size;
        }
        words.extend([name_of(name), STRUCT | (members.len() / 3) as u32, at]);
        words.extend(members);
        count += 1;
        known.push(((*name).into(), count, at));
    }
    let bytes = words.len() as u32 * 4;
    let header = [0x0001_eb9f, 24, 0, bytes, bytes, strings.len() as u32];
    header.iter().chain(&words).flat_map(|word| word.to_le_bytes()).chain(strings).collect()
}

pub(crate) struct FakeKernel {
    pub(crate) ram: Vec<u8>,
    btf: Btf,
    next: usize,
    symbols: Vec<(&'static str, u64)>,
}

impl FakeKernel {
    fn append(&mut self, bytes: &[u8]) -> u64 {
        let at = self.next;
        self.ram[at..at + bytes.len()].copy_from_slice(bytes);
        self.next = (at + bytes.len()).next_multiple_of(16);
        KERNEL + at as u64
    }

    fn append_string(&mut self, text: &str) -> u64 {
        self.append(&[text.as_bytes(), &[0]].concat())
    }

    /// Allocates a zeroed structure.
    fn allocate(&mut self, type_name: &str) -> u64 {
        self.append(&vec![0; self.btf.size_of(type_name).expect("find the type in the BTF") as usize])
    }

    fn field_addr(&self, type_name: &str, at: u64, path: &str) -> u64 {
        at + u64::from(self.btf.field(type_name, path).expect("find the field in the BTF").offset)
    }

    fn set(&mut self, type_name: &str, at: u64, fields: &[(&str, u64)]) {
        for (path, value) in fields {
            let size = self.btf.field(type_name, path).expect("find the field in the BTF").size.min(8) as usize;
            let from = (self.field_addr(type_name, at, path) - KERNEL) as usize;
            self.ram[from..from + size].copy_from_slice(&value.to_le_bytes()[..size]);
        }
    }

    fn create(&mut self, type_name: &str, fields: &[(&str, u64)]) -> u64 {
        let at = self.allocate(type_name);
        self.set(type_name, at, fields);
        at
    }

    fn write(&mut self, at: u64, bytes: &[u8]) {
        let from = (at - KERNEL) as usize;
        self.ram[from..from + bytes.len()].copy_from_slice(bytes);
    }

    /// Links list nodes into a circular list.
    fn link(&mut self, heads: &[u64]) {
        for (index, head) in heads.iter().enumerate() {
            self.write(*head, &heads[(index + 1) % heads.len()].to_le_bytes());
        }
    }

    fn add_task(&mut self, pid: u64, comm: &str, extra_fields: &[(&str, u64)]) -> u64 {
        let cred = self.create("cred", &[("euid", 100)]);
        let signal = self.create("signal_struct", &[("nr_threads", 1)]);
        let fields = [("pid", pid), ("tgid", pid), ("static_prio", 120), ("real_cred", cred), ("signal", signal)];
        let task = self.create("task_struct", &fields);
        self.link(&[
            self.field_addr("signal_struct", signal, "thread_head"),
            self.field_addr("task_struct", task, "thread_node"),
        ]);
        self.write(self.field_addr("task_struct", task, "comm"), comm.as_bytes());
        self.set("task_struct", task, extra_fields);
        task
    }

    /// Gives `task` a kernel stack for a syscall at `pc`, which an interrupt has met at a depth of `depth_bytes`.
    #[allow(dead_code, reason = "a fuzz target includes this file too")]
    pub(crate) fn enter_syscall(&mut self, task: u64, pc: u64, depth_bytes: u64) {
        let registers = self.create("pt_regs", &[("epc", pc)]);
        let top = registers + 16;
        self.set("task_struct", task, &[("stack", top - (16 << 10)), ("thread_info.kernel_sp", top - depth_bytes)]);
    }

    /// Makes the BTF declare `new` elements for each array that has `old` ones.
    #[allow(dead_code, reason = "a fuzz target includes this file too")]
    pub(crate) fn set_array_lengths(&mut self, old: u32, new: u32) {
        let (words, _) = self.ram.as_chunks_mut::<4>();
        let mut changed = 0;
        for index in 4..words.len() {
            if words[index - 4] == ARRAY.to_le_bytes() && words[index] == old.to_le_bytes() {
                words[index] = new.to_le_bytes();
                changed += 1;
            }
        }
        assert!(changed > 0, "an array has {old} elements");
    }

    /// Mounts `/` and `/run`. Returns the `fs_struct`, and the `path` fields of `/run/lock`.
    fn add_mounts(&mut self) -> (u64, [(&'static str, u64); 2]) {
        let name = self.append_string("ext4");
        let kind = self.create("file_system_type", &[("name", name)]);
        let block = self.create("super_block", &[("s_type", kind)]);
        let dentry = |fake: &mut Self, name: &str, parent: u64| {
            let name = fake.append_string(name);
            let entry = fake
                .create("dentry", &[("d_parent", parent), ("d_name.name", name), ("d_sb", block), ("d_hash.pprev", 1)]);
            if parent == 0 {
                fake.set("dentry", entry, &[("d_parent", entry)]);
            }
            entry
        };
        let root = dentry(self, "/", 0);
        let other = dentry(self, "/", 0);
        let run = dentry(self, "run", root);
        let lock = dentry(self, "lock", other);
        let mut mounts = [(root, "/dev/vda"), (other, "tmpfs")].map(|(root, device)| {
            let device = self.append_string(device);
            self.create("mount", &[("mnt.mnt_root", root), ("mnt.mnt_sb", block), ("mnt_devname", device)])
        });
        self.set("mount", mounts[0], &[("mnt_parent", mounts[0]), ("mnt_id", 1)]);
        self.set("mount", mounts[1], &[("mnt_parent", mounts[0]), ("mnt_mountpoint", run), ("mnt_id", 2)]);
        let children = mounts.map(|mount| self.field_addr("mount", mount, "mnt_mounts"));
        self.link(&[children[0], self.field_addr("mount", mounts[1], "mnt_child")]);
        self.link(&[children[1]]);
        mounts = mounts.map(|mount| self.field_addr("mount", mount, "mnt"));
        (self.create("fs_struct", &[("root.mnt", mounts[0])]), [("f_path.mnt", mounts[1]), ("f_path.dentry", lock)])
    }

    /// Creates an `mm_struct` with a file mapping, a heap, a vDSO and a stack, in a two-level maple tree.
    fn add_mm(&mut self, file: u64) -> u64 {
        let vmas = [
            (0x1000, 0x3000, 0x5, file),
            (0x3000, 0x8000, 0x3, 0),
            (0x9000, 0xa000, 0x83, 0),
            (0xe000, 0xf000, 0x3, 0),
        ];
        let vmas = vmas.map(|(start, end, flags, file)| {
            let fields = [("vm_start", start), ("vm_end", end), ("vm_flags", flags), ("vm_file", file)];
            self.create("vm_area_struct", &[&fields[..], &[("vm_pgoff", 2)]].concat())
        });
        let name = self.append_string("[vdso]");
        let operations = self.allocate("list_head");
        let special = self.create("vm_special_mapping", &[("name", name)]);
        let fields = [("vm_file", 0), ("vm_ops", operations), ("vm_private_data", special)];
        self.set("vm_area_struct", vmas[2], &fields);
        self.symbols.push(("special_mapping_vmops", operations));
        let [low, high] = [0, 1].map(|half| {
            let leaf = self.allocate_maple_node("maple_range_64");
            // A gap between mappings is a null slot. The last pivot is the node's end, or 0.
            let pivots = [[0xfff, 0x2fff, 0x7fff, 0], [0x8fff, 0x9fff, 0xdfff, 0xefff]][half];
            let slots = [[0, vmas[0], vmas[1], 0], [0, vmas[2], 0, vmas[3]]][half];
            self.write(self.field_addr("maple_range_64", leaf, "pivot"), &pivots.map(u64::to_le_bytes).concat());
            self.write(self.field_addr("maple_range_64", leaf, "slot"), &slots.map(u64::to_le_bytes).concat());
            // The last slot of a partly filled node holds metadata.
            self.write(self.field_addr("maple_range_64", leaf, "slot") + 15 * 8, &[3]);
            leaf | 1 << 3 | 4
        });
        let root = self.allocate_maple_node("maple_arange_64");
        self.write(self.field_addr("maple_arange_64", root, "pivot"), &0x7fffu64.to_le_bytes());
        self.write(self.field_addr("maple_arange_64", root, "slot"), &[low, high].map(u64::to_le_bytes).concat());
        let ends = [("start_brk", 0x3000), ("brk", 0x7000), ("start_stack", 0xe800)];
        self.create("mm_struct", &[&ends[..], &[("mm_mt.ma_root", root | 3 << 3 | 2)]].concat())
    }

    /// Allocates a maple tree node, aligned to 256 bytes.
    fn allocate_maple_node(&mut self, type_name: &str) -> u64 {
        self.next = self.next.next_multiple_of(256);
        self.allocate(type_name)
    }

    /// Adds a listening TCP socket to the hash table.
    fn add_socket(&mut self, port: u64) {
        let fields = [("__sk_common.skc_family", 2), ("__sk_common.skc_state", 10), ("__sk_common.skc_num", port)];
        let sock = self.create("sock", &[&fields[..], &[("sk_protocol", 6)]].concat());
        self.set("sock", sock, &[("__sk_common.skc_nulls_node.next", 1)]);
        let node = self.field_addr("sock", sock, "__sk_common.skc_nulls_node");
        let table = self.create("inet_ehash_bucket", &[("chain", node)]);
        let table = self.create("inet_hashinfo", &[("ehash", table)]);
        self.symbols.push(("tcp_hashinfo", table));
    }

    fn add_log_record(&mut self, text: &str) {
        let data = self.append(&[&[0; 8], text.as_bytes()].concat());
        let block = [("text_blk_lpos.next", text.len().next_multiple_of(8) as u64 + 8), ("state_var", 2 << 62)];
        let desc = self.create("prb_desc", &block);
        let info =
            self.create("printk_info", &[("text_len", text.len() as u64), ("level", 6), ("ts_nsec", 1_500_000_000)]);
        let pointers = [("desc_ring.descs", desc), ("desc_ring.infos", info), ("text_data_ring.data", data)];
        let ring_buffer = self.create("printk_ringbuffer", &pointers);
        self.set("printk_ringbuffer", ring_buffer, &[("text_data_ring.size_bits", 12)]);
        let prb = self.append(&ring_buffer.to_le_bytes());
        self.symbols.push(("prb", prb));
    }

    fn add_module(&mut self, name: &str) {
        let module = self.create("module", &[("refcnt", 1)]);
        self.write(self.field_addr("module", module, "name"), name.as_bytes());
        self.write(self.field_addr("module", module, "mem"), &(KERNEL + 0x8_0000).to_le_bytes());
        self.write(self.field_addr("module", module, "mem") + 8, &0x2000u32.to_le_bytes());
        self.link(&[self.field_addr("module", module, "source_list")]);
        let head = self.allocate("list_head");
        self.link(&[head, self.field_addr("module", module, "list")]);
        self.symbols.push(("modules", head));
    }

    /// Writes the kallsyms tables and the VMCOREINFO page.
    fn finish(&mut self) {
        self.symbols.sort_by_key(|(_, at)| *at);
        let symbols = self.symbols.clone();
        // Each token is its own byte.
        let tokens: Vec<u8> = (0..=255u8).flat_map(|byte| [byte.max(1), 0]).collect();
        let index: Vec<u8> = (0..256u16).flat_map(|token| (token * 2).to_le_bytes()).collect();
        let name = |name: &str| [&[name.len() as u8 + 1, b'D'], name.as_bytes()].concat();
        let offset = |at: &u64| ((at - KERNEL) as u32).to_le_bytes();
        let tables = [
            ("kallsyms_names", symbols.iter().flat_map(|(symbol, _)| name(symbol)).collect()),
            ("kallsyms_num_syms", (symbols.len() as u64).to_le_bytes().to_vec()),
            ("kallsyms_token_table", tokens),
            ("kallsyms_token_index", index),
            ("kallsyms_offsets", symbols.iter().flat_map(|(_, at)| offset(at)).collect()),
            ("kallsyms_relative_base", KERNEL.to_le_bytes().to_vec()),
        ];
        let mut text = String::from("OSRELEASE=6.12-toy\n");
        for (name, table) in tables {
            text += &format!("SYMBOL({name})={:x}\n", self.append(&table));
        }
        self.next = self.next.next_multiple_of(PAGE);
        self.append(text.as_bytes());
        // One page of 1 GiB.
        let entry = ((RAM / 4096) << 10) | 0xf;
        self.ram[ROOT + 510 * 8..][..8].copy_from_slice(&entry.to_le_bytes());
    }

    /// Builds a kernel with three processes, one of them hung, a module, two mounts, a log line, an open file and a
    /// socket.
    pub(crate) fn sample() -> Self {
        let blob = btf();
        let btf = Btf::parse(&blob).expect("parse the BTF");
        let mut fake = Self { ram: vec![0; BYTES], btf, next: 4 * PAGE, symbols: Vec::new() };
        fake.symbols.extend([
            ("_stext", KERNEL + 0x2000),
            ("handle_exception", KERNEL + 0x2100),
            ("_etext", KERNEL + 0x3000),
        ]);
        let start = fake.append(&blob);
        fake.symbols.extend([("__start_BTF", start), ("__stop_BTF", start + blob.len() as u64)]);
        fake.symbols.push(("swapper_pg_dir", KERNEL + ROOT as u64));
        let banner = fake.append_string("Linux version 6.12-toy");
        fake.symbols.push(("linux_banner", banner));
        let (fs, path) = fake.add_mounts();
        let file = fake.create("file", &[&path[..], &[("f_mode", 3), ("f_pos", 7)]].concat());
        let pointers = fake.append(&[0, file].map(u64::to_le_bytes).concat());
        let table = fake.create("fdtable", &[("max_fds", 2), ("fd", pointers)]);
        let files = fake.create("files_struct", &[("fdt", table)]);
        let mm = fake.add_mm(file);
        let idle = fake.add_task(0, "swapper", &[]);
        // The task sleeps in two nested frames of `handle_exception`.
        let stack = fake.append(&[0, KERNEL + 0x2108].map(u64::to_le_bytes).concat());
        let init = [
            ("fs", fs),
            ("mm", mm),
            ("files", files),
            ("__state", 1),
            ("thread.ra", KERNEL + 0x2104),
            ("thread.s", stack + 16),
        ];
        let init = fake.add_task(1, "init", &init);
        let thread = fake.add_task(2, "kthreadd", &[("flags", 0x0020_0000), ("__state", 0x402), ("real_parent", idle)]);
        let hung_task = fake.add_task(3, "touch", &[("__state", 2), ("se.exec_start", 8_000_000_000)]);
        let queue = fake.create("rq", &[("clock", 21_000_000_000), ("clock_task", 20_000_000_000)]);
        fake.symbols.push(("runqueues", queue));
        fake.link(&[idle, init, thread, hung_task].map(|task| fake.field_addr("task_struct", task, "tasks")));
        fake.symbols.push(("init_task", idle));
        fake.add_module("castor");
        fake.add_log_record("Linux is up");
        fake.add_socket(6379);
        fake.finish();
        fake
    }
}

impl MemoryView for FakeKernel {
    fn icount(&self) -> Icount {
        Icount(7)
    }

    fn memory(&self) -> Range<u64> {
        RAM..RAM + self.ram.len() as u64
    }

    fn read(&self, addr: u64, to: &mut [u8]) -> bool {
        let from = addr.checked_sub(RAM).and_then(|from| self.ram.get(from as usize..)?.get(..to.len()));
        from.map(|from| to.copy_from_slice(from)).is_some()
    }

    fn harts(&self) -> Vec<Registers> {
        let satp = (8 << 60) | ((RAM + ROOT as u64) / 4096);
        let registers = [("satp", satp), ("stvec", KERNEL + 0x2100), ("mode", 0)];
        vec![Registers(registers.map(|(name, value)| (name.into(), value)).to_vec())]
    }
}
