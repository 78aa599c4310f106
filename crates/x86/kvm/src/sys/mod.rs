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
