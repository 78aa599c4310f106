//! `cargo xtask follow [PAGE]...`: runs the commands of the tutorial and the how-to guides.
//!
//! A page becomes one Bash script, which starts with `follow.sh`, and ends at the first failing command. It runs with the
//! release build of `pollux`, in a directory that has only a link to `examples`.
//!
//! | In the page | In the script |
//! |---|---|
//! | a `console` block | each command behind a prompt such as `host1$ `, on that host; the other lines are its output |
//! | an `sh` block | its lines |
//! | a comment from `<!-- test` to `-->`, which the book hides | its lines |
//! | `<!-- save FILE -->` before a block | a command that writes the block to that file |
//! | `<!-- not run: REASON -->` before a block | nothing |

use anyhow::{Context, Result, ensure};
use std::path::{Path, PathBuf};
use std::process::Command;

/// A guide that hangs is stopped after this time.
const TIMEOUT: &str = "15m";
/// This guide needs a cluster. The acceptance tests of `pollux-rig` take its steps.
const KUBERNETES_GUIDE: &str = "kubernetes.md";
const FUNCTIONS: &str = include_str!("follow.sh");

/// What a comment says about the next block.
enum Marker<'a> {
    None,
    Save(&'a str),
    NotRun,
}

/// Returns the lines before `end`, and consumes that line too.
fn take_until<'a>(lines: &mut impl Iterator<Item = &'a str>, end: &str) -> Vec<&'a str> {
    lines.take_while(|line| line.trim() != end).collect()
}

/// Splits a line such as `host1$ pollux ls` into the host and the command.
fn split_prompt(line: &str) -> Option<(&str, &str)> {
    line.split_once("$ ").filter(|(host, _)| host.bytes().all(|byte| byte.is_ascii_alphanumeric()))
}

/// Returns the commands of a `console` block. A line that ends with a backslash continues in the next.
fn session_commands(block: &[&str]) -> Vec<String> {
    let mut commands = Vec::new();
    let mut is_continued = false;
    for line in block {
        if is_continued {
            commands.push((*line).to_owned());
        } else if let Some((host, command)) = split_prompt(line) {
            commands.push(format!("use_host '{host}'"));
            commands.push(command.to_owned());
        } else {
            continue;
        }
        is_continued = line.ends_with('\\');
    }
    commands
}

/// Returns the script of a page, without [`FUNCTIONS`].
fn commands(page: &str) -> String {
    let mut commands = Vec::new();
    let mut marker = Marker::None;
    let mut lines = page.lines();
    while let Some(line) = lines.next() {
        let text = line.trim_start();
        if text == "<!-- test" {
            commands.extend(take_until(&mut lines, "-->").into_iter().map(str::to_owned));
        } else if let Some(file) = text.strip_prefix("<!-- save ") {
            marker = Marker::Save(file.trim_end_matches(" -->"));
        } else if text.starts_with("<!-- not run: ") {
            marker = Marker::NotRun;
        } else if let Some(language) = text.strip_prefix("```") {
            // A block in a list is indented.
            let indent = &line[..line.len() - text.len()];
            let block = take_until(&mut lines, "```");
            let block = Vec::from_iter(block.iter().map(|line| line.strip_prefix(indent).unwrap_or(line)));
            match std::mem::replace(&mut marker, Marker::None) {
                Marker::Save(file) => commands.push(format!("cat > {file} << 'END'\n{}\nEND", block.join("\n"))),
                Marker::None if language == "console" => commands.extend(session_commands(&block)),
                Marker::None if language == "sh" => commands.extend(block.into_iter().map(str::to_owned)),
                Marker::None | Marker::NotRun => {}
            }
        }
    }
    let mut script = commands.join("\n");
    for number in 1..=9 {
        script = script.replace(&format!("10.1.0.1{number}"), &format!("127.0.0.{number}"));
    }
    script
}

fn script(page: &Path) -> Result<String> {
    let text = std::fs::read_to_string(page).with_context(|| format!("cannot read {}", page.display()))?;
    let commands = commands(&text);
    ensure!(!commands.is_empty(), "cannot follow {}: it has no commands", page.display());
    // With `-v`, Bash prints the page's commands, and not those within the functions.
    Ok(format!("{FUNCTIONS}set -v\n{commands}\n"))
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
        std::fs::write(&file, script(&page)?).context("cannot write the script")?;
        let mut command = Command::new("timeout");
        command.args([TIMEOUT, "bash"]).arg(&file).current_dir(&directory).env("PATH", &path);
        command.env("POLLUX_RUN_DIR", directory.path()).env("POLLUX_HOST_DIR", directory.path().join("state"));
        let status = command.stdin(std::process::Stdio::null()).status().context("cannot run bash")?;
        ensure!(status.success(), "cannot follow {}: its last command has failed", page.display());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns whether the script of a page has succeeded, and its output.
    fn follow(text: &str) -> (bool, String) {
        let directory = tempfile::tempdir().expect("create a temporary directory");
        let page = directory.path().join("page.md");
        std::fs::write(&page, text).expect("write the page");
        let script = script(&page).expect("convert the page");
        let output = Command::new("bash").args(["-c", &script]).current_dir(&directory).output().expect("run Bash");
        (output.status.success(), String::from_utf8(output.stdout).expect("the output is UTF-8"))
    }

    #[test]
    fn commands_run_on_their_host_and_their_output_does_not() {
        let session = "```console\nhost2$ echo $host \\\n    10.1.0.12\nit costs 5$ a day\n$ echo \"[$host]\"\n```";
        assert_eq!(follow(session), (true, "host2 127.0.0.2\n[]\n".into()));
    }

    #[test]
    fn marker_applies_to_the_next_block_only() {
        let skipped = "<!-- not run: it fails -->\n```console\n$ false\n```";
        let saved = "1. Write:\n   <!-- save a.toml -->\n   ```toml\n   a = '$b'\n   ```";
        let page = format!("{skipped}\n{saved}\n```text\n$ false\n```\n```console\n$ cat a.toml\n```");
        assert_eq!(follow(&page), (true, "a = '$b'\n".into()));
    }

    #[test]
    fn failure_ends_the_page_but_not_its_exit_commands() {
        let page = "<!-- test\nat_exit 'echo last'\necho one\n-->\n```console\n$ false\n$ echo two\n```";
        assert_eq!(follow(page), (false, "one\nlast\n".into()));
    }
}
