//! The vector and floating-point registers of a task, and the host's CPU features.
//!
//! Source: Intel SDM, volume 1, chapter 13.

use super::enter::{INITIAL_MXCSR, SseState, set_sse, sse};
use pollux_runner_interface::cpu::OSXSAVE;
use std::arch::asm;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

/// The XSAVE components available to the guest: x87, SSE, AVX and the three of AVX-512.
const COMPONENTS: u64 = 0xe7;
/// x87 and SSE, which are all that `fxsave` stores.
const LEGACY_COMPONENTS: u32 = 3;
/// Size of the `xsave` area with and without AVX-512.
const VECTOR_BYTES: usize = 2688;
const AVX_BYTES: usize = 832;
/// Offsets of `mxcsr`, `st0`, `xmm0` and the XSAVE header.
const MXCSR: usize = 24;
const ST: usize = 32;
const XMM: usize = 160;
const HEADER: usize = 512;
/// The component with the upper halves of `ymm0` to `ymm15`, and the one with those of `zmm0` to `zmm15`.
const YMM_HIGH: u32 = 2;
const ZMM_HIGH: u32 = 6;

/// A task's vector registers in `xsave` format.
#[derive(Clone, serde::Serialize, serde::Deserialize)]
#[repr(C, align(64))]
pub(crate) struct VectorState(#[serde(with = "serde_bytes")] [u8; VECTOR_BYTES]);

impl VectorState {
    /// Returns the state of a new program.
    pub(crate) fn initial() -> Self {
        let mut vectors = Self([0; VECTOR_BYTES]);
        vectors.0[..2].copy_from_slice(&0x37fu16.to_le_bytes());
        vectors.0[MXCSR..MXCSR + 4].copy_from_slice(&INITIAL_MXCSR.to_le_bytes());
        vectors.0[HEADER..HEADER + 8].copy_from_slice(&components().to_le_bytes());
        vectors
    }

    /// Parses the state in a signal frame. Returns `None` if its size is invalid.
    pub(crate) fn from_frame(bytes: &[u8]) -> Option<Self> {
        let mut vectors = Self::initial();
        if bytes.len() < HEADER || bytes.len() > VECTOR_BYTES {
            return None;
        }
        vectors.0[..bytes.len()].copy_from_slice(bytes);
        // Take only the component mask from the guest's header, and clear all reserved fields.
        let present = match bytes.get(HEADER..HEADER + 8) {
            Some(word) => word.iter().rev().fold(0, |all, &byte| all << 8 | u64::from(byte)) & components(),
            None => 3,
        };
        vectors.0[HEADER..HEADER + 64].fill(0);
        vectors.0[HEADER..HEADER + 8].copy_from_slice(&present.to_le_bytes());
        vectors.0[MXCSR + 2..MXCSR + 4].fill(0);
        Some(vectors)
    }

    /// Returns the bytes to store in a signal frame.
    pub(crate) fn frame(&self) -> &[u8] {
        &self.0[..if components() >> 5 == 0 { AVX_BYTES } else { VECTOR_BYTES }]
    }

    /// Returns the loaded state, as the guest and the digests see it.
    pub(crate) fn current() -> Self {
        let mut vectors = Self::initial();
        vectors.save();
        // Clear the last x87 instruction and data pointers, which some CPUs save only after an exception.
        vectors.0[6..24].fill(0);
        vectors
    }

    /// Replaces this state with the loaded one. Loading it again changes nothing, since replicas do so at different points.
    pub(crate) fn save(&mut self) {
        let vectors = self;
        let sse = sse();
        let components = components();
        // SAFETY: the area has the size and alignment that these components need, and the host has the instruction.
        unsafe {
            if HAS_XSAVE.load(Ordering::Relaxed) {
                asm!("xsave64 [{}]", in(reg) &raw mut *vectors, in("eax") components as u32, in("edx") 0,
                    options(nostack, preserves_flags));
            } else {
                asm!("fxsave64 [{}]", in(reg) &raw mut *vectors, options(nostack, preserves_flags));
            }
        }
        for (i, xmm) in sse.xmm.iter().enumerate() {
            vectors.0[XMM + 16 * i..XMM + 16 * i + 8].copy_from_slice(&xmm[0].to_le_bytes());
            vectors.0[XMM + 16 * i + 8..XMM + 16 * i + 16].copy_from_slice(&xmm[1].to_le_bytes());
        }
        vectors.0[MXCSR..MXCSR + 4].copy_from_slice(&sse.mxcsr.to_le_bytes());

        // Mark all components as in use, since the real flags may depend on host activity.
        vectors.0[HEADER..HEADER + 8].copy_from_slice(&components.to_le_bytes());
    }

    /// Loads the state into the CPU and the context.
    pub(crate) fn load(&mut self) {
        if HAS_XSAVE.load(Ordering::Relaxed) {
            self.load_with_xrstor();
        } else {
            self.load_with_fxrstor();
        }
        let word = |at: usize| u64::from_le_bytes(self.0[at..at + 8].try_into().expect("the slice has eight bytes"));
        // An absent component has its initial value.
        let is_present = self.0[HEADER] & 2 != 0;
        let register = |i: usize| if is_present { [word(XMM + 16 * i), word(XMM + 16 * i + 8)] } else { [0; 2] };
        set_sse(SseState { xmm: std::array::from_fn(register), mxcsr: word(MXCSR) as u32 });
    }

    fn load_with_fxrstor(&self) {
        let mut state = Self::initial();
        // Only the x87 unit is loaded from here, and it has its initial state if its component is absent.
        if self.0[HEADER] & 1 != 0 {
            state.0[..MXCSR].copy_from_slice(&self.0[..MXCSR]);
            state.0[ST..XMM].copy_from_slice(&self.0[ST..XMM]);
        }
        // SAFETY: the area is aligned, and its `mxcsr` is this process's. Only guest state and declared registers change.
        unsafe {
            asm!("fxrstor64 [{}]", in(reg) &raw const state,
                out("xmm0") _, out("xmm1") _, out("xmm2") _, out("xmm3") _, out("xmm4") _, out("xmm5") _,
                out("xmm6") _, out("xmm7") _, out("xmm8") _, out("xmm9") _, out("xmm10") _, out("xmm11") _,
                out("xmm12") _, out("xmm13") _, out("xmm14") _, out("xmm15") _,
                options(nostack, preserves_flags));
        }
    }

    fn load_with_xrstor(&mut self) {
        let host_mxcsr = INITIAL_MXCSR;
        let present = self.0[HEADER];
        // Upper halves that are marked as in use slow down all SSE code on Intel's CPUs, even if they are zero.
        let zmm_offset = ZMM_HIGH_OFFSET.load(Ordering::Relaxed) as usize;
        for (component, range) in [(YMM_HIGH, HEADER + 64..AVX_BYTES), (ZMM_HIGH, zmm_offset..zmm_offset + 512)] {
            let is_zero = self.0.get(range).is_some_and(|bytes| bytes.iter().fold(0, |any, byte| any | byte) == 0);
            self.0[HEADER] &= !(u8::from(is_zero) << component);
        }
        // SAFETY: every constructor produces a header with only supported components and an `mxcsr` without
        // reserved bits. Only guest state and declared registers change.
        unsafe {
            asm!("xrstor64 [{vectors}]", "ldmxcsr [{host}]", vectors = in(reg) &raw const *self, host = in(reg) &raw const host_mxcsr,
                in("eax") components() as u32, in("edx") 0,
                out("xmm0") _, out("xmm1") _, out("xmm2") _, out("xmm3") _, out("xmm4") _, out("xmm5") _,
                out("xmm6") _, out("xmm7") _, out("xmm8") _, out("xmm9") _, out("xmm10") _, out("xmm11") _,
                out("xmm12") _, out("xmm13") _, out("xmm14") _, out("xmm15") _,
                options(nostack, preserves_flags));
        }
        self.0[HEADER] = present;
    }
}

/// The offset of [`ZMM_HIGH`], which depends on the CPU's vendor.
static ZMM_HIGH_OFFSET: AtomicU32 = AtomicU32::new(0);
/// Valid after the first call of [`components`]. The generic virtual CPUs of level 2 have no `xsave`.
static HAS_XSAVE: AtomicBool = AtomicBool::new(false);
/// The result of [`components`], or 0 before the first call.
static CACHED_COMPONENTS: AtomicU32 = AtomicU32::new(0);

/// Restricts the guest's XSAVE components. Call it before the guest runs.
pub(crate) fn limit_components(allowed: u64) {
    ZMM_HIGH_OFFSET.store(cpuid(0xd, ZMM_HIGH)[1], Ordering::Relaxed);
    CACHED_COMPONENTS.store((components() & allowed) as u32, Ordering::Relaxed);
}

/// Returns the guest's XSAVE components: those that are allowed and that the host has enabled.
pub(crate) fn components() -> u64 {
    let found = CACHED_COMPONENTS.load(Ordering::Relaxed);
    if found != 0 {
        return u64::from(found);
    }
    let has_xsave = cpuid(1, 0)[2] & OSXSAVE != 0;
    HAS_XSAVE.store(has_xsave, Ordering::Relaxed);
    let mut eax = LEGACY_COMPONENTS;
    if has_xsave {
        // SAFETY: the kernel has enabled `xgetbv`.
        unsafe { asm!("xgetbv", in("ecx") 0, out("eax") eax, out("edx") _, options(nomem, nostack)) };
    }
    CACHED_COMPONENTS.store(eax & COMPONENTS as u32, Ordering::Relaxed);
    u64::from(eax) & COMPONENTS
}

/// Executes `cpuid` on the host and returns `eax`, `ebx`, `ecx` and `edx`.
pub(crate) fn cpuid(leaf: u32, subleaf: u32) -> [u32; 4] {
    // SAFETY: every x86-64 CPU has `cpuid`. Newer compilers treat the intrinsic as safe.
    #[allow(unused_unsafe)]
    let result = unsafe { std::arch::x86_64::__cpuid_count(leaf, subleaf) };
    [result.eax, result.ebx, result.ecx, result.edx]
}
