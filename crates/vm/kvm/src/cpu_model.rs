//! The CPU that the guest sees: a fixed list of features, less those that the first host lacks.
//!
//! Invariant: the model is chosen once and is part of every snapshot. A host that cannot provide it is refused. The
//! list has only features whose state `hardware` saves.
//!
//! Source: Intel SDM volume 2, CPUID; AMD APM volume 3, appendix E; Linux, `Documentation/virt/kvm/x86/cpuid.rst`.

use crate::error::{HostError, cannot};
use kvm_bindings::{CpuId, KVM_CAP_ENFORCE_PV_FEATURE_CPUID, KVM_MAX_CPUID_ENTRIES, kvm_cpuid_entry2};
use kvm_ioctls::{Cap, Kvm};
use serde::{Deserialize, Serialize};

const EAX: usize = 0;
const EBX: usize = 1;
const ECX: usize = 2;
const EDX: usize = 3;
const ADDRESS_SIZES: u32 = 0x8000_0008;
/// KVM's default `tsc_tolerance_ppm`, within which it needs no scaling.
const TSC_TOLERANCE_PPM: u64 = 250;

const fn bits(numbers: &[u32]) -> u32 {
    match numbers {
        [] => 0,
        [first, rest @ ..] => 1 << *first | bits(rest),
    }
}

/// The leaf, subleaf, register and allowed bits of each feature word.
const FEATURES: [(u32, u32, usize, u32); 11] = [
    // SSE3, PCLMULQDQ, SSSE3, FMA, CX16, PCID, SSE4.1, SSE4.2, x2APIC, MOVBE, POPCNT, TSC deadline, AES, XSAVE, AVX,
    // F16C, RDRAND, hypervisor.
    (1, 0, ECX, bits(&[0, 1, 9, 12, 13, 17, 19, 20, 21, 22, 23, 24, 25, 26, 28, 29, 30, 31])),
    // FPU, VME, DE, PSE, TSC, MSR, PAE, CX8, APIC, SEP, MTRR, PGE, CMOV, PAT, PSE36, CLFLUSH, MMX, FXSR, SSE, SSE2.
    (1, 0, EDX, bits(&[0, 1, 2, 3, 4, 5, 6, 8, 9, 11, 12, 13, 15, 16, 17, 19, 23, 24, 25, 26])),
    // FSGSBASE, BMI1, AVX2, SMEP, BMI2, ERMS, INVPCID, RDSEED, ADX, SMAP, CLFLUSHOPT.
    (7, 0, EBX, bits(&[0, 3, 5, 7, 8, 9, 10, 18, 19, 20, 23])),
    // MD_CLEAR, IBRS, STIBP, SSBD.
    (7, 0, EDX, bits(&[10, 26, 27, 31])),
    // The x87, SSE and AVX state; XSAVEOPT.
    (0xd, 0, EAX, bits(&[0, 1, 2])),
    (0xd, 1, EAX, bits(&[0])),
    // No I/O delay, kvmclock, stable kvmclock.
    (0x4000_0001, 0, EAX, bits(&[1, 3, 24])),
    // LAHF, LZCNT, PREFETCHW; SYSCALL, NX, 1 GiB pages, RDTSCP, long mode.
    (0x8000_0001, 0, ECX, bits(&[0, 5, 8])),
    (0x8000_0001, 0, EDX, bits(&[11, 20, 26, 27, 29])),
    // IBPB, IBRS, STIBP, SSBD.
    (ADDRESS_SIZES, 0, EBX, bits(&[12, 14, 15, 24])),
    // The APIC timer runs in every sleep state.
    (6, 0, EAX, bits(&[2])),
];

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Leaf {
    pub(crate) function: u32,
    pub(crate) index: u32,
    pub(crate) registers: [u32; 4],
}

impl Leaf {
    /// Reduces a leaf that KVM supports to the model. Each vCPU is a package with one core.
    fn from_supported(entry: &kvm_cpuid_entry2) -> Option<Self> {
        let &kvm_cpuid_entry2 { function, index, eax, ebx, ecx, edx, .. } = entry;
        let mut registers = match (function, index) {
            (0, _) => [eax.min(0xd), ebx, ecx, edx],
            // KVM emulates the TSC deadline timer and does not always list it.
            (1, _) => [eax, ebx & 0xffff, ecx | bits(&[24, 31]), edx],
            (4, _) => [eax & 0x3fff, ebx, ecx, edx],
            (6 | 0x4000_0001, _) | (0xd, 1) => [eax, 0, 0, 0],
            (7, 0) => [0, ebx, 0, edx],
            (0xd, 0) => [eax, ebx.min(832), ecx.min(832), 0],
            (0x8000_0000, _) => [ADDRESS_SIZES, ebx, ecx, edx],
            (ADDRESS_SIZES, _) => [48 << 8 | (eax & 0xff).min(40), ebx, 0, 0],
            (2 | 0x4000_0000 | 0x8000_0001..=0x8000_0006, _) | (0xd, 2) => [eax, ebx, ecx, edx],
            _ => return None,
        };
        for (_, _, register, allowed) in FEATURES.into_iter().filter(|word| (word.0, word.1) == (function, index)) {
            registers[register] &= allowed;
        }
        Some(Self { function, index, registers })
    }
}

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct CpuModel {
    pub(crate) leaves: Vec<Leaf>,
    pub(crate) tsc_khz: u32,
}

impl CpuModel {
    fn leaf(&self, function: u32, index: u32) -> [u32; 4] {
        let leaf = self.leaves.iter().find(|leaf| (leaf.function, leaf.index) == (function, index));
        leaf.map_or([0; 4], |leaf| leaf.registers)
    }

    fn vendor(&self) -> String {
        [EBX, EDX, ECX].map(|register| self.leaf(0, 0)[register].to_le_bytes()).concat().escape_ascii().to_string()
    }

    pub(crate) fn address_bits(&self) -> u32 {
        self.leaf(ADDRESS_SIZES, 0)[EAX] & 0xff
    }

    pub(crate) fn has_tsc_aux(&self) -> bool {
        self.leaf(0x8000_0001, 0)[EDX] & bits(&[27]) != 0
    }

    pub(crate) fn has_spec_ctrl(&self) -> bool {
        self.leaf(7, 0)[EDX] & bits(&[26]) != 0 || self.leaf(ADDRESS_SIZES, 0)[EBX] & bits(&[14, 15, 24]) != 0
    }

    /// Returns the CPUID table of the vCPU with this APIC ID.
    pub(crate) fn cpuid(&self, id: u32) -> Result<CpuId, HostError> {
        let entry = |&Leaf { function, index, registers: [eax, ebx, ecx, edx] }: &Leaf| {
            let ebx = if function == 1 { ebx | id << 24 } else { ebx };
            let flags = u32::from(matches!(function, 4 | 7 | 0xd));
            kvm_cpuid_entry2 { function, index, flags, eax, ebx, ecx, edx, ..Default::default() }
        };
        CpuId::from_entries(&self.leaves.iter().map(entry).collect::<Vec<_>>()).map_err(cannot("set the CPU model"))
    }

    /// Checks that a host, whose own model is `host`, can provide this one.
    pub(crate) fn check(&self, host: &Self, can_scale_tsc: bool) -> Result<(), HostError> {
        let refuse = |cause| Err(HostError::new("run the VM on this host's CPU", cause));
        if self.vendor() != host.vendor() {
            return refuse(format!("its vendor is {}, and the VM needs {}", host.vendor(), self.vendor()));
        }
        for (function, index, register, _) in FEATURES {
            let missing = self.leaf(function, index)[register] & !host.leaf(function, index)[register];
            if missing != 0 {
                let name = ["eax", "ebx", "ecx", "edx"][register];
                return refuse(format!("it lacks the features {missing:#x} in {name} of CPUID {function:#x}.{index}"));
            }
        }
        let needed = self.address_bits();
        let actual = host.address_bits();
        if needed > actual {
            return refuse(format!("it has {actual} physical address bits, and the VM needs {needed}"));
        }
        let needed = u64::from(self.tsc_khz);
        let actual = u64::from(host.tsc_khz);
        if needed.abs_diff(actual) * 1_000_000 > actual * TSC_TOLERANCE_PPM && !can_scale_tsc {
            return refuse(format!("its TSC runs at {actual} kHz and cannot be scaled to the VM's {needed} kHz"));
        }
        Ok(())
    }
}

/// This host's KVM.
pub(crate) struct Host {
    pub(crate) kvm: Kvm,
    /// The model of a VM that first boots here.
    pub(crate) model: CpuModel,
}

impl Host {
    pub(crate) fn open() -> Result<Self, HostError> {
        use Cap::{AdjustClock, ImmediateExit, Irqchip, PitState2, TscDeadlineTimer, Xcrs, Xsave};
        // A KVM back end that works without them, such as PVM, needs a modified guest kernel.
        if !crate::sys::has_hardware_virtualization() {
            return Err(HostError::new("use /dev/kvm", "the CPU has no virtualisation extensions (VMX or SVM)"));
        }
        let kvm = Kvm::new().map_err(cannot("open /dev/kvm"))?;
        let needed = [Irqchip, PitState2, AdjustClock, ImmediateExit, TscDeadlineTimer, Xsave, Xcrs];
        if let Some(missing) = needed.into_iter().find(|capability| !kvm.check_extension(*capability)) {
            return Err(HostError::new("use /dev/kvm", format!("it lacks the capability {missing:?}")));
        }
        if kvm.check_extension_raw(KVM_CAP_ENFORCE_PV_FEATURE_CPUID.into()) <= 0 {
            return Err(HostError::new("use /dev/kvm", "the kernel is older than Linux 5.10"));
        }
        let supported = kvm.get_supported_cpuid(KVM_MAX_CPUID_ENTRIES).map_err(cannot("read the CPU's features"))?;
        let leaves = supported.as_slice().iter().filter_map(Leaf::from_supported).collect();
        let tsc_khz = kvm.create_vm().and_then(|vm| vm.create_vcpu(0)?.get_tsc_khz());
        Ok(Self { model: CpuModel { leaves, tsc_khz: tsc_khz.map_err(cannot("create a VM with /dev/kvm"))? }, kvm })
    }

    pub(crate) fn check(&self, model: &CpuModel) -> Result<(), HostError> {
        model.check(&self.model, self.kvm.check_extension(Cap::TscControl))
    }
}

/// Checks that this process can create VMs: `/dev/kvm` opens, works and has the required capabilities.
///
/// Fails with a [`HostError`] that says what the CPU, the kernel or `/dev/kvm` lacks.
pub fn check_host() -> Result<(), HostError> {
    Host::open().map(drop)
}
