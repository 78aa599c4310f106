//! `cargo xtask follow [PAGE]...`: runs the commands of the tutorial and the how-to guides.
//!
//! The blocks marked `sh` run in order, in one Bash process, with the release build of `pollux`. Their directory has only
//! a link to `examples`. The first failing command ends the run. Blocks marked `sh cleanup` always run at the end. A page
//! that starts with "This guide continues [TITLE](PAGE)" first runs the blocks of that page.

use anyhow::{Context, Result, ensure};
use std::path::{Path, PathBuf};
use std::process::Command;

/// A guide that hangs is stopped after this time.
const TIMEOUT: &str = "15m";
/// This guide needs a cluster. The acceptance tests of `pollux-rig` take its steps.
const KUBERNETES_GUIDE: &str = "kubernetes.md";

/// The concatenated content of the code blocks whose info string is `info`.
fn code_blocks(text: &str, info: &str) -> String {
    let fence = format!("\n```{info}\n");
    text.split(&fence).skip(1).filter_map(|rest| Some(rest.split_once("```")?.0)).collect()
}

/// The text of `page`, preceded by that of the pages that it continues.
fn with_prerequisites(page: &Path) -> Result<String> {
    let text = std::fs::read_to_string(page).with_context(|| format!("cannot read {}", page.display()))?;
    ensure!(!code_blocks(&text, "sh").is_empty(), "cannot follow {}: it has no `sh` block", page.display());
    let link = || text.split_once("This guide continues [")?.1.split_once("](")?.1.split_once(')');
    match link() {
        Some((previous, _)) => Ok(with_prerequisites(&page.with_file_name(previous))? + &text),
        None => Ok(text),
    }
}

fn script(text: &str) -> String {
    let commands = code_blocks(text, "sh");
    let cleanup = code_blocks(text, "sh cleanup");
    format!("cleanup() {{ set +e\n{cleanup}}}\ntrap cleanup EXIT\nset -eux\n{commands}")
}

fn all_guides(root: &Path) -> Result<Vec<PathBuf>> {
    let mut pages = Vec::new();
    for entry in std::fs::read_dir(root.join("docs/how-to")).context("cannot list docs/how-to")? {
        pages.push(entry?.path());
    }
    pages.retain(|page| !page.ends_with(KUBERNETES_GUIDE));
    pages.sort();
    pages.insert(0, root.join("docs/tutorial.md"));
    Ok(pages)
}

/// Follows `pages`, which are relative to `root`, or all guides if there are none.
pub(crate) fn run(root: &Path, pages: &[&str]) -> Result<()> {
    let pages = if pages.is_empty() { all_guides(root)? } else { pages.iter().map(|page| root.join(page)).collect() };
    let path = format!("{}:{}", root.join("target/release").display(), std::env::var("PATH").unwrap_or_default());
    for page in pages {
        println!("\n--- {}", page.display());
        let directory = tempfile::tempdir().context("cannot create a temporary directory")?;
        std::os::unix::fs::symlink(root.join("examples"), directory.path().join("examples"))
            .context("cannot link the examples")?;
        // A file rather than an argument, which the guides' `pkill -f` patterns would match.
        let file = directory.path().join("guide.sh");
        std::fs::write(&file, script(&with_prerequisites(&page)?)).context("cannot write the script")?;
        let mut command = Command::new("timeout");
        command.args([TIMEOUT, "bash"]).arg(&file).current_dir(&directory).env("PATH", &path);
        command.env("POLLUX_RUN_DIR", directory.path()).env("POLLUX_HOST_DIR", directory.path().join("state"));
        let status = command.stdin(std::process::Stdio::null()).status().context("cannot run bash")?;
        ensure!(status.success(), "cannot follow {}: the last command before the cleanup failed", page.display());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_run_in_order_until_one_fails_and_cleanup_always_runs() {
        let directory = tempfile::tempdir().unwrap();
        let first = "\n```sh\necho one\n```\n```text\nno\n```\n```sh cleanup\necho last\n```\n";
        std::fs::write(directory.path().join("a.md"), first).unwrap();
        let follow = |commands: &str| {
            let page = directory.path().join("b.md");
            std::fs::write(&page, format!("This guide continues [A](a.md).\n```sh\n{commands}\n```\n")).unwrap();
            let script = script(&with_prerequisites(&page).unwrap());
            let output = Command::new("bash").args(["-c", &script]).output().unwrap();
            (output.status.success(), String::from_utf8(output.stdout).unwrap())
        };
        assert_eq!(follow("echo two"), (true, "one\ntwo\nlast\n".into()));
        assert_eq!(follow("false; echo two"), (false, "one\nlast\n".into()));
    }
}
