//! The JIT engine, which runs code translated by `pollux-codegen`.
//!
//! The JIT is not visible to the guest. Whether an instruction is translated or interpreted depends on the cache, but
//! both give exactly the same state at the same instruction count. The tests in `tests/` compare the two.
//!
//! [`Jit`] is the engine, `run` executes a hart up to an instruction limit, and `cache` holds the translations.
//! `memory` (executable memory) and `enter` (the call into that memory) contain the `unsafe` code.
//!
//! On hosts other than x86-64 Linux, [`Jit::new`] fails and the caller uses the interpreter.

#[cfg(all(target_arch = "x86_64", target_os = "linux"))]
mod cache;
#[cfg(all(target_arch = "x86_64", target_os = "linux"))]
mod enter;
#[cfg(all(target_arch = "x86_64", target_os = "linux"))]
mod memory;
#[cfg(all(target_arch = "x86_64", target_os = "linux"))]
mod run;

#[cfg(not(all(target_arch = "x86_64", target_os = "linux")))]
pub use stub::Jit;
#[cfg(all(target_arch = "x86_64", target_os = "linux"))]
pub use supported::Jit;

/// Code memory size suitable for a guest with about 1 GiB of RAM.
pub const CODE_BYTES: usize = 256 << 20;

#[cfg(all(target_arch = "x86_64", target_os = "linux"))]
mod supported {
    use crate::cache::Cache;
    use crate::run::Run;
    use pollux_codegen::HostFeatures;
    use pollux_riscv::engine::{Engine, Guest};
    use std::io;

    /// The JIT engine.
    pub struct Jit {
        cache: Cache,
        hot_threshold: u8,
    }

    /// A block is translated when it is reached this many times. Most boot code runs only once or twice.
    const HOT_THRESHOLD: u8 = 3;

    impl Jit {
        /// An engine with `code_bytes` bytes of code memory.
        ///
        /// Fails if the code memory cannot be created or mapped, for example if the host forbids executable mappings.
        pub fn new(code_bytes: usize) -> io::Result<Self> {
            let features = HostFeatures {
                fma: std::is_x86_feature_detected!("fma"),
                popcnt: std::is_x86_feature_detected!("popcnt"),
                pclmulqdq: std::is_x86_feature_detected!("pclmulqdq"),
            };
            Ok(Self { cache: Cache::new(code_bytes, features)?, hot_threshold: HOT_THRESHOLD })
        }

        /// Like [`Jit::new`], but translates every block on first use. For tests.
        ///
        /// Fails as [`Jit::new`] does.
        pub fn eager(code_bytes: usize) -> io::Result<Self> {
            Ok(Self { hot_threshold: 1, ..Self::new(code_bytes)? })
        }

        /// Like [`Jit::eager`], but uses no optional x86-64 features. For tests.
        ///
        /// Fails as [`Jit::new`] does.
        pub fn baseline(code_bytes: usize) -> io::Result<Self> {
            Ok(Self { cache: Cache::new(code_bytes, HostFeatures::default())?, hot_threshold: 1 })
        }
    }

    impl Engine for Jit {
        fn run(&mut self, guest: &mut Guest<'_, '_>, limit: u64) -> u64 {
            Run::new(guest, &mut self.cache, limit).run(self.hot_threshold)
        }

        fn clear(&mut self) {
            self.cache.clear();
        }
    }
}

// Also compiled in tests on every host, so that it keeps building.
#[cfg(any(test, not(all(target_arch = "x86_64", target_os = "linux"))))]
#[cfg_attr(
    all(target_arch = "x86_64", target_os = "linux"),
    allow(dead_code, unreachable_pub, reason = "compiled on this host only to check that it builds")
)]
mod stub {
    use pollux_riscv::engine::{Engine, Guest};
    use std::io;

    /// Placeholder for hosts without JIT support.
    pub struct Jit;

    impl Jit {
        /// Always fails, because the JIT supports only x86-64 Linux.
        pub fn new(_code_bytes: usize) -> io::Result<Self> {
            Err(io::Error::new(io::ErrorKind::Unsupported, "the JIT needs an x86-64 Linux host"))
        }

        /// Always fails, like [`Jit::new`].
        pub fn eager(code_bytes: usize) -> io::Result<Self> {
            Self::new(code_bytes)
        }

        /// Always fails, like [`Jit::new`].
        pub fn baseline(code_bytes: usize) -> io::Result<Self> {
            Self::new(code_bytes)
        }
    }

    impl Engine for Jit {
        fn run(&mut self, guest: &mut Guest<'_, '_>, limit: u64) -> u64 {
            guest.interpret(0, limit, false)
        }

        fn clear(&mut self) {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::ErrorKind;

    #[test]
    fn unsupported_host_reports_requirement() {
        let error = stub::Jit::new(CODE_BYTES).err().expect("the stub must fail");
        assert_eq!(error.kind(), ErrorKind::Unsupported);
        assert!(error.to_string().contains("x86-64 Linux"), "{error}");
    }

    #[test]
    fn jit_exists_only_on_x86_64_linux() {
        let expected = cfg!(all(target_arch = "x86_64", target_os = "linux"));
        assert_eq!(Jit::new(1 << 20).is_ok(), expected);
    }
}
