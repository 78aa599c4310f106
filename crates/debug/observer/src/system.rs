//! The guest as a whole: its name, load, memory and pressure.
//!
//! Source: Linux, `kernel/sched/psi.c`, `kernel/sched/loadavg.c`, `fs/proc/meminfo.c`.

use crate::constants::LOAD_BITS;
use crate::kernel::Kernel;
use alloc::string::String;
use alloc::vec::Vec;
use pollux_types::PAGE_BYTES;
use serde::Serialize;

/// How much time was lost for want of something, as `/proc/pressure` shows it.
#[derive(Clone, Copy, PartialEq, Debug, Default, Serialize)]
pub struct Pressure {
    /// Percent of the last 10, 60 and 300 seconds in which some task waited.
    pub some: [f64; 3],
    /// The same for all tasks at once.
    pub full: [f64; 3],
    /// Microseconds in which some task waited, since the boot.
    pub some_total_us: u64,
    /// The same for all tasks at once.
    pub full_total_us: u64,
}

/// The guest as a whole.
#[derive(Clone, PartialEq, Debug, Default, Serialize)]
pub struct System {
    /// Its host name.
    pub hostname: String,
    /// Its kernel.
    pub release: String,
    /// Nanoseconds since it booted.
    pub up_ns: u64,
    /// Tasks that ran or waited to, over 1, 5 and 15 minutes.
    pub load: [f64; 3],
    /// Memory that the kernel has to give, KiB.
    pub memory_kib: u64,
    /// The part of it that nobody uses, KiB; as precise as the kernel's counters are.
    pub free_kib: u64,
    /// The part that holds files, KiB.
    pub files_kib: u64,
    /// For want of a processor, if the kernel counts it.
    pub cpu: Option<Pressure>,
    /// For want of memory.
    pub memory: Option<Pressure>,
    /// For want of disks.
    pub io: Option<Pressure>,
}

/// A number with bits behind the point.
fn fixed(value: u64) -> f64 {
    value as f64 / f64::from(1u32 << LOAD_BITS)
}

impl Kernel<'_> {
    /// What is known of the whole.
    #[must_use]
    pub fn system(&self) -> System {
        let word =
            |name, index: u64| self.symbol(name).and_then(|addr| self.word(addr.wrapping_add(index * 8)));
        let kib = |pages: Option<u64>| pages.unwrap_or(0).saturating_mul(PAGE_BYTES / 1024);
        let counter = |list, of: &'static str, name: &'static str| {
            let index = self.enumerator(of, name)?;
            word(list, index.into()).filter(|pages| pages >> 63 == 0)
        };
        let names = self.symbol("init_uts_ns");
        System {
            hostname: names
                .and_then(|at| self.text_in("uts_namespace", at, "name.nodename"))
                .unwrap_or_default(),
            release: self.release().into(),
            up_ns: self.clocks("clock").into_iter().max().unwrap_or(0),
            load: [0, 1, 2].map(|index| word("avenrun", index).map_or(0.0, fixed)),
            memory_kib: kib(word("_totalram_pages", 0)),
            free_kib: kib(counter("vm_zone_stat", "zone_stat_item", "NR_FREE_PAGES")),
            files_kib: kib(counter("vm_node_stat", "node_stat_item", "NR_FILE_PAGES")),
            cpu: self.pressure("PSI_CPU_SOME", "PSI_CPU_FULL"),
            memory: self.pressure("PSI_MEM_SOME", "PSI_MEM_FULL"),
            io: self.pressure("PSI_IO_SOME", "PSI_IO_FULL"),
        }
    }

    /// What a clock of the scheduler showed when it was last looked at, for each CPU. They begin with the boot, which the
    /// machine's own clock does not after a reboot.
    pub(crate) fn clocks(&self, name: &'static str) -> Vec<u64> {
        let clock = |offset: &u64| self.num_at("rq", self.symbol("runqueues")?.wrapping_add(*offset), name);
        self.per_cpu().iter().map(|offset| clock(offset).unwrap_or(0)).collect()
    }

    /// Pressure of one kind: its two places among the kernel's.
    fn pressure(&self, some: &'static str, full: &'static str) -> Option<Pressure> {
        let group = self.record("psi_group", self.symbol("psi_system")?)?;
        let averages = |name| {
            // Three averages for each kind.
            let first = self.enumerator("psi_states", name)?.checked_mul(3)?;
            let average = |index| group.nth("avg", first.saturating_add(index)).map_or(0.0, fixed);
            Some([average(0), average(1), average(2)])
        };
        let total = |name| Some(group.nth("total", self.enumerator("psi_states", name)?)? / 1000);
        Some(Pressure {
            some: averages(some)?,
            full: averages(full).unwrap_or_default(),
            some_total_us: total(some)?,
            full_total_us: total(full).unwrap_or(0),
        })
    }
}
