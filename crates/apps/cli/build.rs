//! Links a release build, and with it the runner, with the functions of the data path next to each other. See "Function
//! order" in `docs/internals/data-path.md`.

use std::env::var;

fn main() {
    println!("cargo::rerun-if-changed=hot-functions.ld");
    // GNU ld and LLD understand the script, and mold and gold do not.
    let flags = var("CARGO_ENCODED_RUSTFLAGS").unwrap_or_default();
    let has_other_linker =
        var("RUSTC_LINKER").is_ok() || ["linker", "fuse-ld", "ld-path"].iter().any(|flag| flags.contains(flag));
    if var("PROFILE").as_deref() == Ok("release") && !has_other_linker {
        let directory = var("CARGO_MANIFEST_DIR").expect("Cargo sets the directory");
        println!("cargo::rustc-link-arg-bins=-T{directory}/hot-functions.ld");
    }
}
