//! Links the runner of native workloads as a static program, and embeds it in the program that is being compiled.
//!
//! Stable Cargo cannot make one program depend on another. A build script would have to compile the library OS a second
//! time, also for `cargo check`. This macro instead links the libraries that Cargo has already built, which it finds in
//! the compiler's arguments. See decision 24 in `docs/internals/decisions/`.

use proc_macro::{Literal, TokenStream, TokenTree};
use std::io::{self, Write};
use std::path::Path;
use std::process::{Command, Stdio};

const SOURCE: &str = "fn main() { pollux_runner::main() }";
const OPTIONS: [&str; 4] = ["-", "--crate-name=runner", "--edition=2024", "-Ctarget-feature=+crt-static"];
/// The compiler options that the runner inherits, each with the start of its value.
const INHERITED: [(&str, &str); 9] = [
    ("--extern", "pollux_runner="),
    ("--target", ""),
    ("--sysroot", ""),
    ("-L", ""),
    ("-C", "linker"),
    ("-C", "link-arg"),
    ("-C", "lto"),
    // Without the level, link-time optimisation makes the runner slower.
    ("-C", "opt-level"),
    ("-C", "panic"),
];

/// Expands to the runner's ELF file as a byte string, which is empty if the compiler links nothing, as in `cargo check`.
///
/// The calling crate must be a program for x86-64 Linux that depends on `pollux-runner`.
#[proc_macro]
pub fn runner(_: TokenStream) -> TokenStream {
    match link(&Vec::from_iter(std::env::args())) {
        Ok(bytes) => TokenTree::from(Literal::byte_string(&bytes)).into(),
        Err(error) => {
            let hint = "this needs the static C library: libc6-dev on Debian, glibc-static on Fedora";
            let message = format!("cannot link the runner: {error}; {hint}");
            format!("compile_error!({message:?})").parse().expect("a quoted string is a valid token")
        }
    }
}

/// Returns the values of `option`, whether they are part of its argument or follow it.
fn values<'a>(args: &'a [String], option: &'a str) -> impl Iterator<Item = &'a str> {
    args.iter().enumerate().filter_map(move |(index, arg)| match arg.strip_prefix(option)? {
        "" => args.get(index + 1).map(String::as_str),
        rest if option.starts_with("--") => rest.strip_prefix('='),
        rest => Some(rest),
    })
}

fn link(args: &[String]) -> io::Result<Vec<u8>> {
    if !values(args, "--emit").flat_map(|kinds| kinds.split(',')).any(|kind| kind == "link") {
        return Ok(Vec::new());
    }
    let parent = values(args, "--out-dir").next().ok_or_else(|| io::Error::other("the compiler has no --out-dir"))?;
    let directory = Path::new(parent).join(format!("runner-{}", std::process::id()));
    std::fs::create_dir_all(&directory)?;
    let mut rustc = Command::new(std::env::current_exe()?);
    rustc.args(OPTIONS).arg("--out-dir").arg(&directory).stdin(Stdio::piped()).stderr(Stdio::piped());
    // A profiler needs the symbols. Those of a debug build are large, and every start and snapshot would copy them.
    let is_optimised = values(args, "-C").any(|value| value.starts_with("opt-level"));
    rustc.arg(if is_optimised { "-Cstrip=debuginfo" } else { "-Cstrip=symbols" });
    for (option, start) in INHERITED {
        rustc.args(values(args, option).filter(|value| value.starts_with(start)).flat_map(|value| [option, value]));
    }
    let mut child = rustc.spawn()?;
    if let Some(mut stdin) = child.stdin.take() {
        stdin.write_all(SOURCE.as_bytes())?;
    }
    let output = child.wait_with_output()?;
    let runner = std::fs::read(directory.join("runner"));
    std::fs::remove_dir_all(&directory)?;
    if output.status.success() { runner } else { Err(io::Error::other(String::from_utf8_lossy(&output.stderr))) }
}

#[cfg(test)]
mod tests {
    #[test]
    fn options_are_found_in_every_spelling() {
        let args = ["-C", "a", "-Cb", "--target=c", "--target", "d", "--target-dir", "e"].map(String::from);
        assert!(super::values(&args, "-C").eq(["a", "b"]));
        assert!(super::values(&args, "--target").eq(["c", "d"]));
    }
}
