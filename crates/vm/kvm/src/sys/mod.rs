//! The operations that need `unsafe`.

pub(crate) mod fork;
pub(crate) mod ram;

use kvm_bindings::kvm_xsave;
use kvm_ioctls::VcpuFd;

/// Loads the floating-point and vector registers.
pub(crate) fn set_xsave(vcpu: &VcpuFd, xsave: &kvm_xsave) -> Result<(), kvm_ioctls::Error> {
    // SAFETY: KVM reads beyond `kvm_xsave` only if the process has enabled a dynamic XSAVE feature for its guests with
    // arch_prctl(2), which Pollux never does.
    unsafe { vcpu.set_xsave(xsave) }
}

/// Returns whether this CPU has Intel's VMX or AMD's SVM.
#[allow(unused_unsafe, reason = "newer compilers declare the intrinsic as safe")]
pub(crate) fn has_hardware_virtualization() -> bool {
    // SAFETY: every x86-64 CPU has the instruction and both leaves.
    let [basic, extended] = [1, 0x8000_0001].map(|leaf| unsafe { std::arch::x86_64::__cpuid(leaf) });
    basic.ecx & 1 << 5 != 0 || extended.ecx & 1 << 2 != 0
}
