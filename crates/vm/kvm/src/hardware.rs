//! The state that KVM holds: vCPUs, interrupt controllers, the PIT and kvmclock.
//!
//! Invariants: it is read only while all vCPUs are stopped between instructions, and loaded only into a new VM. After a
//! load, no vCPU's TSC or kvmclock is behind a value that any vCPU has read before.
//!
//! Source: Linux, `Documentation/virt/kvm/api.rst`.

use crate::cpu_model::CpuModel;
use crate::error::{HostError, cannot};
use kvm_bindings::{
    KVM_MP_STATE_RUNNABLE, Msrs, kvm_clock_data, kvm_debugregs, kvm_irqchip, kvm_lapic_state, kvm_mp_state,
    kvm_msr_entry, kvm_pit_state2, kvm_regs, kvm_sregs, kvm_vcpu_events, kvm_xcrs, kvm_xsave,
};
use kvm_ioctls::{VcpuFd, VmFd};
use serde::{Deserialize, Serialize};

/// Numbers of model-specific registers.
pub(crate) mod msr {
    use std::ops::RangeInclusive;

    pub(crate) const TSC: u32 = 0x10;
    pub(crate) const SPEC_CTRL: u32 = 0x48;
    pub(crate) const MISC_FEATURES: u32 = 0x140;
    pub(crate) const SYSENTER: RangeInclusive<u32> = 0x174..=0x176;
    pub(crate) const MISC_ENABLE: u32 = 0x1a0;
    pub(crate) const MTRR_RANGES: [RangeInclusive<u32>; 4] =
        [0x200..=0x20f, 0x250..=0x250, 0x258..=0x259, 0x268..=0x26f];
    pub(crate) const PAT: u32 = 0x277;
    pub(crate) const MTRR_DEFAULT: u32 = 0x2ff;
    pub(crate) const TSC_DEADLINE: u32 = 0x6e0;
    pub(crate) const KVMCLOCK: u32 = 0x4b56_4d01;
    pub(crate) const SYSCALL: RangeInclusive<u32> = 0xc000_0081..=0xc000_0084;
    pub(crate) const LSTAR: u32 = 0xc000_0082;
    pub(crate) const KERNEL_GS_BASE: u32 = 0xc000_0102;
    pub(crate) const TSC_AUX: u32 = 0xc000_0103;
    pub(crate) const HWCR: u32 = 0xc001_0015;
}

/// Returns the MSRs of the model, except the timers and those in `kvm_sregs`. KVM's own list depends on the host, and
/// omits the MTRRs.
pub(crate) fn saved_msrs(model: &CpuModel) -> impl Iterator<Item = u32> {
    use msr::*;
    let ranges = [SYSENTER, SYSCALL].into_iter().chain(MTRR_RANGES).flatten();
    let always = ranges.chain([MISC_FEATURES, MISC_ENABLE, PAT, MTRR_DEFAULT, KVMCLOCK, KERNEL_GS_BASE, HWCR]);
    always.chain(model.has_tsc_aux().then_some(TSC_AUX)).chain(model.has_spec_ctrl().then_some(SPEC_CTRL))
}

/// Reads or writes MSRs. KVM stops at the first one that it rejects, and reports that only in the count.
fn transfer_msrs(
    action: &'static str,
    values: impl Iterator<Item = (u32, u64)>,
    ioctl: impl FnOnce(&mut Msrs) -> Result<usize, kvm_ioctls::Error>,
) -> Result<Msrs, HostError> {
    let entries: Vec<_> = values.map(|(index, data)| kvm_msr_entry { index, data, reserved: 0 }).collect();
    let mut msrs = Msrs::from_entries(&entries).map_err(cannot(action))?;
    match entries.get(ioctl(&mut msrs).map_err(cannot(action))?) {
        Some(entry) => Err(HostError::new(action, format!("KVM rejects MSR {:#x}", entry.index))),
        None => Ok(msrs),
    }
}

pub(crate) fn get_msrs(vcpu: &VcpuFd, indices: impl Iterator<Item = u32>) -> Result<Vec<(u32, u64)>, HostError> {
    let msrs = transfer_msrs("read the MSRs", indices.map(|index| (index, 0)), |msrs| vcpu.get_msrs(msrs))?;
    Ok(msrs.as_slice().iter().map(|entry| (entry.index, entry.data)).collect())
}

pub(crate) fn set_msrs(vcpu: &VcpuFd, values: &[(u32, u64)]) -> Result<(), HostError> {
    transfer_msrs("set the MSRs", values.iter().copied(), |msrs| vcpu.set_msrs(msrs)).map(drop)
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct VcpuState {
    pub(crate) mp_state: kvm_mp_state,
    pub(crate) regs: kvm_regs,
    pub(crate) sregs: kvm_sregs,
    pub(crate) xsave: kvm_xsave,
    pub(crate) xcrs: kvm_xcrs,
    pub(crate) debug_regs: kvm_debugregs,
    pub(crate) lapic: kvm_lapic_state,
    pub(crate) events: kvm_vcpu_events,
    pub(crate) msrs: Vec<(u32, u64)>,
    pub(crate) tsc: u64,
    pub(crate) tsc_deadline: u64,
}

impl VcpuState {
    fn save(vcpu: &VcpuFd, model: &CpuModel) -> Result<Self, HostError> {
        let error = cannot("read the state of a vCPU");
        // This call delivers a pending INIT or SIPI, which changes the registers.
        let mp_state = vcpu.get_mp_state().map_err(error)?;
        // The deadline precedes the APIC: a timer that expires in between then fires twice, and is not lost.
        let msrs = get_msrs(vcpu, [msr::TSC, msr::TSC_DEADLINE].into_iter().chain(saved_msrs(model)))?;
        Ok(Self {
            mp_state,
            regs: vcpu.get_regs().map_err(error)?,
            sregs: vcpu.get_sregs().map_err(error)?,
            xsave: vcpu.get_xsave().map_err(error)?,
            xcrs: vcpu.get_xcrs().map_err(error)?,
            debug_regs: vcpu.get_debug_regs().map_err(error)?,
            lapic: vcpu.get_lapic().map_err(error)?,
            events: vcpu.get_vcpu_events().map_err(error)?,
            tsc: msrs[0].1,
            tsc_deadline: msrs[1].1,
            msrs: msrs[2..].to_vec(),
        })
    }

    /// Loads all but the timers. The APIC's mode is in `sregs`, and loading `regs` discards a pending exception.
    fn load(&self, vcpu: &VcpuFd) -> Result<(), HostError> {
        vcpu.set_regs(&self.regs).map_err(cannot("set the general registers"))?;
        vcpu.set_sregs(&self.sregs).map_err(cannot("set the system registers"))?;
        vcpu.set_xcrs(&self.xcrs).map_err(cannot("set XCR0"))?;
        crate::sys::set_xsave(vcpu, &self.xsave).map_err(cannot("set the vector registers"))?;
        vcpu.set_debug_regs(&self.debug_regs).map_err(cannot("set the debug registers"))?;
        vcpu.set_mp_state(self.mp_state).map_err(cannot("set the run state of a vCPU"))?;
        vcpu.set_lapic(&self.lapic).map_err(cannot("set the local APIC"))?;
        set_msrs(vcpu, &self.msrs)?;
        vcpu.set_vcpu_events(&self.events).map_err(cannot("set the pending events"))
    }

    pub(crate) fn is_halted(&self) -> bool {
        self.mp_state.mp_state != KVM_MP_STATE_RUNNABLE
    }

    pub(crate) fn privilege_level(&self) -> u8 {
        self.sregs.ss.dpl
    }

    /// Returns the registers for an observer.
    pub(crate) fn describe(&self) -> Vec<(&'static str, u64)> {
        macro_rules! named {
            ($from:expr; $($name:ident)*) => { vec![$((stringify!($name), $from.$name)),*] };
        }
        let msr = |index| self.msrs.iter().find(|entry| entry.0 == index).map_or(0, |entry| entry.1);
        let mut all = named!(self.regs; rip rsp rbp rflags rax rbx rcx rdx rsi rdi r8 r9 r10 r11 r12 r13 r14 r15);
        all.extend(named!(self.sregs; cr0 cr2 cr3 cr4 efer));
        all.extend([("cpl", self.privilege_level().into()), ("halted", self.is_halted().into())]);
        all.extend([
            ("idt_base", self.sregs.idt.base),
            ("fs_base", self.sregs.fs.base),
            ("gs_base", self.sregs.gs.base),
        ]);
        all.extend([("lstar", msr(msr::LSTAR)), ("kernel_gs_base", msr(msr::KERNEL_GS_BASE))]);
        all
    }
}

#[derive(Default, Serialize, Deserialize)]
pub(crate) struct Chipset {
    /// The two PICs and the I/O APIC.
    pub(crate) irqchips: [kvm_irqchip; 3],
    pub(crate) pit: kvm_pit_state2,
    pub(crate) kvmclock_ns: u64,
}

pub(crate) struct Hardware {
    pub(crate) vcpus: Vec<VcpuState>,
    pub(crate) chipset: Chipset,
}

impl Hardware {
    pub(crate) fn save(vm: &VmFd, vcpus: &[VcpuFd], model: &CpuModel) -> Result<Self, HostError> {
        let mut irqchips = [0, 1, 2].map(|chip_id| kvm_irqchip { chip_id, ..Default::default() });
        irqchips
            .iter_mut()
            .try_for_each(|chip| vm.get_irqchip(chip))
            .map_err(cannot("read an interrupt controller"))?;
        let pit = vm.get_pit2().map_err(cannot("read the PIT"))?;
        let vcpus = vcpus.iter().map(|vcpu| VcpuState::save(vcpu, model)).collect::<Result<_, _>>()?;
        let kvmclock_ns = vm.get_clock().map_err(cannot("read kvmclock"))?.clock;
        Ok(Self { vcpus, chipset: Chipset { irqchips, pit, kvmclock_ns } })
    }

    pub(crate) fn load(&self, vm: &VmFd, vcpus: &[VcpuFd]) -> Result<(), HostError> {
        let pairs = || self.vcpus.iter().zip(vcpus);
        pairs().try_for_each(|(state, vcpu)| state.load(vcpu))?;
        // KVM takes a TSC within a second of the previous one as a request to synchronise with that one. So a distant
        // value first separates the VM from its initial zero, and one common value then gives all vCPUs one offset.
        let tsc = self.vcpus.iter().map(|state| state.tsc).max().unwrap_or(0);
        set_msrs(&vcpus[0], &[(msr::TSC, tsc ^ 1 << 48)])?;
        vcpus.iter().try_for_each(|vcpu| set_msrs(vcpu, &[(msr::TSC, tsc)]))?;
        let Chipset { irqchips, pit, kvmclock_ns } = &self.chipset;
        vm.set_clock(&kvm_clock_data { clock: *kvmclock_ns, ..Default::default() }).map_err(cannot("set kvmclock"))?;
        // KVM ignores a deadline unless the APIC is in deadline mode, and converts it with the current TSC.
        pairs().try_for_each(|(state, vcpu)| set_msrs(vcpu, &[(msr::TSC_DEADLINE, state.tsc_deadline)]))?;
        // These may deliver interrupts, which loading a local APIC would erase.
        irqchips.iter().try_for_each(|chip| vm.set_irqchip(chip)).map_err(cannot("set an interrupt controller"))?;
        vm.set_pit2(pit).map_err(cannot("set the PIT"))
    }
}
