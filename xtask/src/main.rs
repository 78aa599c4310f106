//! Development tasks. `cargo xtask ci` runs the checks; the other commands are its parts.

mod ci;
mod follow;
mod guests;
mod hot_functions;
mod mutants;
mod package;
mod pure;
mod screencast;
mod soak;
mod tidy;

use anyhow::{Context, Result, bail};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

/// The environment variable that passes the workspace root to the restarted program.
const ROOT_VARIABLE: &str = "POLLUX_XTASK_ROOT";

const USAGE: &str = "usage: cargo xtask COMMAND

  ci [full] [--from STEP] | ci --list
          run the checks for a commit: format, clippy, tidy, guests, pure and tests; `full` runs all steps of `.ci/run`
  soak [STEP]... | soak --list
          run the checks that are too long for CI and have not passed on this commit; results go to docs/data/soak.json
  tidy    check the project's own rules: headers, sizes, unsafe, crate graph, vocabulary, documents, dependencies
  guests  rebuild the guest programs, and compare them with the committed ones
  pure    compile the pure crates without the standard library
  book    build the documentation in target/book, and check its links
  package [image]
          build a Debian package, a tarball, the container image and the chart in target/package, or only the image
  tables  regenerate the limits, and the tables and the chart of measurements in docs/
  release-formats
          freeze the stable formats and names of this version, before it is tagged
  hot-functions
          write the linker script that orders the functions of the data path, from a profile on standard input
  screencast
          record the demo as the picture in the README
  follow [PAGE]...
          run the commands of the tutorial and the how-to guides
  mutants [NAME]...
          remove one protocol rule at a time from a copy of the source, and check that the tests detect it";

fn main() -> ExitCode {
    match run() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error:#}");
            ExitCode::FAILURE
        }
    }
}

fn run() -> Result<()> {
    let root = root()?;
    if std::env::var_os("CARGO_PKG_NAME").is_some() {
        return Err(restart_without_package(&root)).context("cannot restart xtask");
    }
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["ci", "--list"] => {
            ci::list();
            Ok(())
        }
        ["ci"] => ci::run(&root, false, None),
        ["ci", "--from", step] => ci::run(&root, false, Some(step)),
        ["ci", "full"] => ci::run(&root, true, None),
        ["ci", "full", "--from", step] => ci::run(&root, true, Some(step)),
        ["soak", "--list"] => {
            soak::list();
            Ok(())
        }
        ["soak", ref names @ ..] => soak::run(&root, names),
        ["tidy"] => tidy::run(&root),
        ["guests"] => guests::run(&root),
        ["pure"] => pure::run(&root),
        ["book"] => ci::book(&root),
        ["package"] => package::run(&root),
        ["package", "image"] => package::build_image(&root),
        ["tables"] => tidy::write_tables(&root),
        ["release-formats"] => tidy::release_formats(&root),
        ["hot-functions"] => hot_functions::run(&root),
        ["screencast"] => screencast::run(&root),
        ["follow", ref pages @ ..] => follow::run(&root, pages),
        ["mutants", ref names @ ..] => mutants::run(&root, names),
        ["help" | "--help" | "-h"] => {
            println!("{USAGE}");
            Ok(())
        }
        _ => bail!("{USAGE}"),
    }
}

/// Executes this program again, without the variables in which `cargo run` describes its package. The build
/// script of `ring` would take them for a change, so that builds from here and from a shell would undo each other.
/// Returns only after an error.
fn restart_without_package(root: &Path) -> std::io::Error {
    let mut command = match std::env::current_exe() {
        Ok(program) => Command::new(program),
        Err(error) => return error,
    };
    command.args(std::env::args_os().skip(1)).env(ROOT_VARIABLE, root);
    for (name, _) in std::env::vars_os() {
        if name.to_str().is_some_and(|name| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_")) {
            command.env_remove(name);
        }
    }
    command.exec()
}

/// Returns the workspace root. The variables are read at run time, because the compiled-in value is wrong if
/// `target` was copied from another checkout.
fn root() -> Result<PathBuf> {
    let Some(manifest_dir) = std::env::var_os("CARGO_MANIFEST_DIR") else {
        let root =
            std::env::var_os(ROOT_VARIABLE).context("cannot find the workspace root\nhint: run `cargo xtask`")?;
        return Ok(root.into());
    };
    let manifest_dir = Path::new(&manifest_dir);
    Ok(manifest_dir.parent().context("cannot find the workspace root")?.to_owned())
}
