//! Rule: the generated tables of the documentation match their sources. `cargo xtask tables` rewrites them.
//!
//! `docs/data/NAME.md` is generated from `docs/data/NAME.json`, and the values of the limits page from the constants.
//! The README's chart is generated from `docs/data/release.json`.

use super::tree::Tree;
use super::{Problems, Source, limits, speed_chart};
use anyhow::{Context, Result};
use serde_json::Value;

/// The path and the expected content of each generated file.
pub(super) fn generate(tree: &Tree, sources: &[Source]) -> Result<Vec<(String, String)>> {
    let page = tree.text(limits::PAGE).context("cannot read the limits page")?;
    let mut files = vec![(limits::PAGE.to_owned(), limits::update(sources, page)?)];
    for (name, table) in [
        ("native", native_table as fn(&Value) -> Option<String>),
        ("release", native_table),
        ("spare-core", native_table),
        ("sweep", native_table),
        ("replay", native_table),
        ("distance", native_table),
        ("cpus", native_table),
        ("volume", native_table),
        ("scaling", native_table),
        ("vm", vm_table),
        ("soak", crate::soak::table),
    ] {
        files.push((format!("docs/data/{name}.md"), render(tree, name, table)?));
    }
    files.push(("docs/speed.svg".into(), render(tree, "release", speed_chart::draw)?));
    Ok(files)
}

/// Applies `format` to `docs/data/NAME.json`.
fn render(tree: &Tree, name: &str, format: fn(&Value) -> Option<String>) -> Result<String> {
    let path = format!("docs/data/{name}.json");
    let data = tree.text(&path).and_then(|text| serde_json::from_str(text).ok());
    data.and_then(|data| format(&data)).with_context(|| format!("cannot parse {path}"))
}

/// Finds generated files that differ from the committed ones.
pub(super) fn check(tree: &Tree, sources: &[Source]) -> Problems {
    match generate(tree, sources) {
        Ok(files) => files
            .iter()
            .filter(|(path, text)| tree.text(path) != Some(text))
            .map(|(path, _)| format!("{path}: out of date; run `cargo xtask tables`"))
            .collect(),
        Err(error) => vec![format!("{error:#}")],
    }
}

/// Returns the Markdown tables in the output of `pollux-lab bench native` or `bench volume`.
fn native_table(data: &Value) -> Option<String> {
    data["table"].as_array()?.iter().map(|line| Some(format!("{}\n", line.as_str()?))).collect()
}

/// Formats the output of `pollux-lab bench vm` as a Markdown table.
fn vm_table(data: &Value) -> Option<String> {
    let mut table = "| Seconds (speed) | QEMU | Unprotected | Protected |\n|---|---:|---:|---:|\n".to_owned();
    for row in data["rows"].as_array()? {
        table += &format!("| {} | {:.2} |", row["name"].as_str()?, row["median_s"]["qemu"].as_f64()?);
        for system in ["pollux", "protected"] {
            table += &format!(" {:.2} ({:.1}) |", row["median_s"][system].as_f64()?, row["speed"][system].as_f64()?);
        }
        table += "\n";
    }
    let mean = |system: &str| data["geometric_mean_of_speeds"][system].as_f64();
    Some(
        table + &format!("| **geometric mean** | | **({:.1})** | **({:.1})** |\n", mean("pollux")?, mean("protected")?),
    )
}
