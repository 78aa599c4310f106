//! Calls into translated code, and defines the callback through which translated code calls the interpreter.
//!
//! While translated code runs, it has exclusive access to the hart and to the RAM pages that have no page flag set, and
//! to nothing else. The only Rust code that runs meanwhile is the [`step`] callback.

use crate::run::Run;
use pollux_codegen::state;
use std::ffi::c_void;

/// Runs the translated code at `code` until it exits. `stub` is the address of the `enter` stub.
pub(crate) fn enter(run: &mut Run<'_, '_, '_, '_>, stub: u64, code: u64) {
    let step: extern "sysv64" fn(*mut c_void, u32) -> u32 = step;
    let run: *mut Run<'_, '_, '_, '_> = run;
    // SAFETY: `run` is a mutable borrow that lasts for all of this function.
    let guest = unsafe { &mut *(*run).guest };
    let words = guest.engine_words();
    words[state::STEP_CALLBACK_ARG] = run as u64;
    words[state::STEP_CALLBACK] = step as usize as u64;
    let registers = guest.hart_address().wrapping_add(state::REGISTERS);
    // Translated code writes to the hart through `registers` (scratch area, registers, `pc`, reservation,
    // `mstatus` and the plain supervisor CSRs). It writes only valid values, at offsets that `engine::layout`
    // derives from the struct. It writes to RAM only at offsets from the TLB, which caches only pages that
    // are entirely RAM.
    // SAFETY: `stub` is the address of a function of this type, which `pollux-codegen` emits at the start of
    // code memory, and that memory never moves. `run` mutably borrows everything that the code writes, and
    // `step` accesses it only through `run`.
    unsafe {
        let function: extern "sysv64" fn(*mut u8, u64) = std::mem::transmute(stub as usize);
        function(registers, code);
    }
}

/// Interprets one instruction for translated code. A panic here aborts the process, because it cannot unwind
/// through translated code. No guest input can cause one.
extern "sysv64" fn step(context: *mut c_void, info: u32) -> u32 {
    // SAFETY: `enter` set `context` to a live `Run`, which stays borrowed until translated code returns. The
    // suspended translated code holds no Rust reference.
    let run = unsafe { &mut *context.cast::<Run<'_, '_, '_, '_>>() };
    let action = run.step(info);
    #[cfg(debug_assertions)]
    clobber_vector_registers();
    action
}

/// Fills all vector registers with a value that is a signalling NaN in both precisions. They are
/// caller-saved, so this exposes translated code that wrongly relies on them.
#[cfg(debug_assertions)]
fn clobber_vector_registers() {
    const SIGNALLING_NAN: u64 = 0x7ff0_0000_7f80_0001;
    macro_rules! clobber {
        ($($name:tt)*) => {
            // SAFETY: the assembly writes only to the registers declared as outputs.
            unsafe {
                std::arch::asm!(
                    $(concat!("movq ", $name, ", {value}"),)*
                    value = in(reg) SIGNALLING_NAN,
                    $(out($name) _,)*
                    options(nomem, nostack, preserves_flags)
                );
            }
        };
    }
    clobber!("xmm0" "xmm1" "xmm2" "xmm3" "xmm4" "xmm5" "xmm6" "xmm7" "xmm8" "xmm9" "xmm10" "xmm11" "xmm12" "xmm13"
        "xmm14" "xmm15");
}
