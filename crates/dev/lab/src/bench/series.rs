//! Collects repeated measurements by row and column, and writes them as a Markdown table and as a JSON data file.

use super::results::median;
use anyhow::{Context, Result};
use std::path::Path;

/// A table of samples. Within a row, the `n`th samples of all columns were taken at about the same time, so ratios are
/// computed sample by sample.
pub struct Series {
    columns: Vec<String>,
    rows: Vec<(String, Vec<Vec<f64>>)>,
}

impl Series {
    pub fn new(columns: &[impl ToString]) -> Self {
        Self { columns: columns.iter().map(ToString::to_string).collect(), rows: Vec::new() }
    }

    /// Adds a sample. The name of a row includes its unit.
    pub fn add(&mut self, row: &str, column: usize, value: f64) {
        let index = self.rows.iter().position(|(name, _)| name == row).unwrap_or(self.rows.len());
        if index == self.rows.len() {
            self.rows.push((row.into(), vec![Vec::new(); self.columns.len()]));
        }
        self.rows[index].1[column].push(value);
    }

    /// Returns, for each row, the median ratio of the first column's samples to those of `column`.
    fn speeds(&self, column: usize) -> Vec<f64> {
        let ratios =
            |values: &[Vec<f64>]| values[0].iter().zip(&values[column]).map(|(a, b)| a / b).collect::<Vec<_>>();
        self.rows.iter().map(|(_, values)| median(&ratios(values)).unwrap_or(f64::NAN)).collect()
    }

    /// Prints the medians, with the speed relative to the first column, and writes all samples to `out/NAME.json`.
    pub fn report(&self, out: &Path, name: &str) -> Result<bool> {
        let speeds: Vec<_> = (0..self.columns.len()).map(|column| self.speeds(column)).collect();
        let means: Vec<_> = speeds.iter().map(|values| super::results::geometric_mean(values)).collect();
        println!("| median | {} |\n|---|{}", self.columns.join(" | "), "---:|".repeat(self.columns.len()));
        let mut rows = Vec::new();
        for (index, (row, samples)) in self.rows.iter().enumerate() {
            let medians: Vec<_> = samples.iter().map(|values| median(values).unwrap_or(f64::NAN)).collect();
            let speeds: Vec<_> = speeds.iter().map(|values| values[index]).collect();
            let others = medians.iter().zip(&speeds).skip(1);
            let others: String = others.map(|(value, speed)| format!(" {value:.3} ({speed:.2}) |")).collect();
            println!("| {row} | {:.3} |{others}", medians[0]);
            rows.push(serde_json::json!({"name": row, "median": medians, "speed": speeds, "samples": samples}));
        }
        if self.columns.len() > 1 {
            let cells: String = means[1..].iter().flatten().map(|mean| format!(" ({mean:.3}) |")).collect();
            println!("| geometric mean | |{cells}");
        }
        let data = serde_json::json!({
            "command": std::env::args().collect::<Vec<_>>(),
            "load_after_1_5_15_min": super::load_average(),
            "columns": self.columns,
            "rows": rows,
            "geometric_mean_of_speeds": means,
        });
        let path = out.join(format!("{name}.json"));
        std::fs::write(&path, format!("{data:#}\n")).with_context(|| format!("cannot write {}", path.display()))?;
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn speed_is_median_of_paired_ratios() {
        let mut series = Series::new(&["old", "new"]);
        for (old, new) in [(1.0, 0.5), (8.0, 4.0), (3.0, 30.0)] {
            series.add("fork, s", 0, old);
            series.add("fork, s", 1, new);
        }
        let out = tempfile::tempdir().unwrap();
        series.report(out.path(), "x").unwrap();
        let data: serde_json::Value =
            serde_json::from_slice(&std::fs::read(out.path().join("x.json")).unwrap()).unwrap();
        assert_eq!(data["rows"][0]["speed"], serde_json::json!([1.0, 2.0]));
        assert_eq!(data["rows"][0]["median"], serde_json::json!([3.0, 4.0]));
    }
}
