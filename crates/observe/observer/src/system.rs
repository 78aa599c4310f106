//! System-wide information: host name, load, memory and pressure.
//!
//! Source: Linux, `kernel/sched/psi.c`, `kernel/sched/loadavg.c`, `fs/proc/meminfo.c`.

use crate::constants::LOAD_BITS;
use crate::kernel::Kernel;
use alloc::vec::Vec;
use pollux_types::PAGE_BYTES;
use pollux_view::{Pressure, System};

fn from_fixed_point(value: u64) -> f64 {
    value as f64 / f64::from(1u32 << LOAD_BITS)
}

impl Kernel<'_> {
    #[must_use]
    pub fn system(&self) -> System {
        let word = |name, index: u64| self.symbol(name).and_then(|addr| self.read_u64(addr.wrapping_add(index * 8)));
        let kib = |pages: Option<u64>| pages.unwrap_or(0).saturating_mul(PAGE_BYTES / 1024);
        let counter = |list, type_name: &'static str, name: &'static str| {
            let index = self.enumerator(type_name, name)?;
            word(list, index.into()).filter(|pages| pages >> 63 == 0)
        };
        let names = self.symbol("init_uts_ns");
        System {
            hostname: names
                .and_then(|at| self.read_string_field("uts_namespace", at, "name.nodename"))
                .unwrap_or_default(),
            release: self.release().into(),
            up_ns: self.scheduler_clocks("clock").into_iter().max().unwrap_or(0),
            load: [0, 1, 2].map(|index| word("avenrun", index).map_or(0.0, from_fixed_point)),
            memory_kib: kib(word("_totalram_pages", 0)),
            free_kib: kib(counter("vm_zone_stat", "zone_stat_item", "NR_FREE_PAGES")),
            files_kib: kib(counter("vm_node_stat", "node_stat_item", "NR_FILE_PAGES")),
            cpu: self.pressure("PSI_CPU_SOME", "PSI_CPU_FULL"),
            memory: self.pressure("PSI_MEM_SOME", "PSI_MEM_FULL"),
            io: self.pressure("PSI_IO_SOME", "PSI_IO_FULL"),
        }
    }

    /// Returns a scheduler clock of each CPU, as of its last update. Unlike the machine's clock, it restarts
    /// at a reboot.
    pub(crate) fn scheduler_clocks(&self, name: &'static str) -> Vec<u64> {
        let clock = |offset: &u64| self.read_field_u64("rq", self.symbol("runqueues")?.wrapping_add(*offset), name);
        self.per_cpu_offsets().iter().map(|offset| clock(offset).unwrap_or(0)).collect()
    }

    /// Reads the pressure of one resource, given its two `psi_states`.
    fn pressure(&self, some: &'static str, full: &'static str) -> Option<Pressure> {
        let group = self.read_record("psi_group", self.symbol("psi_system")?)?;
        let averages = |name| {
            // Each state has three averages.
            let first = self.enumerator("psi_states", name)?.checked_mul(3)?;
            let average =
                |index| group.read_element_u64("avg", first.saturating_add(index)).map_or(0.0, from_fixed_point);
            Some([average(0), average(1), average(2)])
        };
        let total = |name| Some(group.read_element_u64("total", self.enumerator("psi_states", name)?)? / 1000);
        Some(Pressure {
            some: averages(some)?,
            full: averages(full).unwrap_or_default(),
            some_total_us: total(some)?,
            full_total_us: total(full).unwrap_or(0),
        })
    }
}
