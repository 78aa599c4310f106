//! `cargo xtask screencast`: records the demo as the animated picture in the README.
//!
//! The picture is an SVG file in which each line of output appears at the time at which the demo printed it.

use anyhow::{Context, Result, ensure};
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

const PICTURE: &str = "docs/demo.svg";
/// The size of one character in pixels, for a monospace font of 13 pixels.
const CELL_WIDTH: usize = 8;
const CELL_HEIGHT: usize = 18;

/// Runs the demo and writes [`PICTURE`]. Fails if the demo fails.
pub(crate) fn run(root: &Path) -> Result<()> {
    let cargo = |args: &[&str]| {
        let mut command = Command::new("cargo");
        command.args(args).current_dir(root);
        command
    };
    ensure!(cargo(&["build"]).status().context("cannot run cargo")?.success(), "cannot build the demo");
    // Progress goes to standard error, and the summary to standard output.
    let (reader, writer) = std::io::pipe()?;
    let demo = cargo(&["run", "--quiet", "--", "demo"]).stdout(writer.try_clone()?).stderr(writer).spawn();
    let mut demo = demo.context("cannot run cargo")?;
    let start = Instant::now();
    let mut lines = vec![(Duration::ZERO, "$ cargo run -- demo".to_owned())];
    for line in BufReader::new(reader).lines() {
        let line = line.context("cannot read the demo's output")?;
        // The rest of the `pollux run` command consists of local paths.
        let line = line.split_once(" --rootfs ").map_or_else(|| line.clone(), |(command, _)| format!("{command} …"));
        lines.push((start.elapsed(), line));
    }
    ensure!(demo.wait()?.success(), "cannot record the demo: it failed");
    std::fs::write(root.join(PICTURE), render(&lines)).with_context(|| format!("cannot write {PICTURE}"))
}

/// Draws the lines. A viewer that does not animate shows all of them.
fn render(lines: &[(Duration, String)]) -> String {
    let columns = lines.iter().map(|(_, line)| line.chars().count()).max().unwrap_or(0);
    let width = (columns + 4) * CELL_WIDTH;
    let height = (lines.len() + 2) * CELL_HEIGHT;
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"0 0 {width} {height}\" width=\"{width}\">\n\
         <style>text {{ font: 13px monospace; fill: #e6edf3; white-space: pre; animation: hide 0s step-end }}\n\
         @keyframes hide {{ from, to {{ opacity: 0 }} }}</style>\n\
         <rect width=\"100%\" height=\"100%\" rx=\"8\" fill=\"#161b22\"/>\n"
    );
    for (row, (time, line)) in lines.iter().enumerate() {
        let x = 2 * CELL_WIDTH;
        let y = (row + 2) * CELL_HEIGHT - 4;
        let seconds = time.as_secs_f32();
        let text = line.replace('&', "&amp;").replace('<', "&lt;");
        svg += &format!("<text x=\"{x}\" y=\"{y}\" style=\"animation-duration: {seconds:.1}s\">{text}</text>\n");
    }
    svg + "</svg>\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_escaped_and_timed() {
        let svg = render(&[(Duration::from_millis(1500), "a < b & c".into())]);
        assert!(svg.contains("animation-duration: 1.5s\">a &lt; b &amp; c</text>"), "{svg}");
    }
}
