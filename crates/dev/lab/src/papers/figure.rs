//! A figure of a paper, drawn again: lines and points over two axes, as SVG.

use anyhow::{Result, anyhow};
use plotters::coord::ranged1d::{AsRangedCoord, ValueFormatter};
use plotters::prelude::*;
use std::path::Path;

/// What is drawn.
pub struct Figure {
    /// Above it.
    pub title: &'static str,
    /// Below and beside it, with units.
    pub axes: [&'static str; 2],
    /// Whether both axes are logarithmic.
    pub is_log: bool,
    /// In the order of the legend.
    pub lines: Vec<Line>,
}

/// One line, or the points of somebody else's measurement.
pub struct Line {
    /// For the legend.
    pub name: String,
    /// Not ours: points that no line joins.
    pub is_theirs: bool,
    /// By the lower axis, rising.
    pub points: Vec<(f64, f64)>,
}

impl Line {
    pub fn ours(name: &str, points: Vec<(f64, f64)>) -> Self {
        Self { name: name.into(), is_theirs: false, points }
    }

    pub fn theirs(name: &str, points: Vec<(f64, f64)>) -> Self {
        Self { is_theirs: true, ..Self::ours(name, points) }
    }
}

const SIZE_PX: (u32, u32) = (900, 440);
/// Beside the chart, where it covers no point.
const LEGEND_PX: u32 = 220;
/// Told apart by the colour-blind, too (Okabe and Ito).
pub const COLOURS: [RGBColor; 7] = [
    RGBColor(0, 114, 178),
    RGBColor(213, 94, 0),
    RGBColor(0, 158, 115),
    RGBColor(204, 121, 167),
    RGBColor(230, 159, 0),
    RGBColor(86, 180, 233),
    RGBColor(0, 0, 0),
];

fn wrong(error: impl std::fmt::Display) -> anyhow::Error {
    anyhow!("the figure cannot be drawn: {error}")
}

impl Figure {
    /// Draws it into a file.
    pub fn draw(&self, path: &Path) -> Result<()> {
        let points = || self.lines.iter().flat_map(|line| &line.points);
        let (low, high) =
            points().fold((f64::MAX, f64::MIN), |(low, high), (x, _)| (low.min(*x), high.max(*x)));
        let top = points().fold(1.0, |top: f64, (_, y)| top.max(*y)) * 1.08;
        anyhow::ensure!(low <= high, "there is nothing to draw in {:?}", self.title);
        if self.is_log {
            let bottom = points().fold(top, |bottom, (_, y)| bottom.min(*y)) * 0.8;
            self.draw_over(path, (low * 0.9..high * 1.1).log_scale(), (bottom..top * 1.2).log_scale())
        } else {
            self.draw_over(path, 0.0..high * 1.05, 0.0..top)
        }
    }

    fn draw_over<X>(&self, path: &Path, below: X, beside: X) -> Result<()>
    where
        X: AsRangedCoord<Value = f64>,
        X::CoordDescType: ValueFormatter<f64>,
    {
        let root = SVGBackend::new(path, SIZE_PX).into_drawing_area();
        root.fill(&WHITE).map_err(wrong)?;
        let mut chart = ChartBuilder::on(&root)
            .caption(self.title, ("sans-serif", 17))
            .margin(12)
            .margin_right(LEGEND_PX)
            .x_label_area_size(42)
            .y_label_area_size(58)
            .build_cartesian_2d(below, beside)
            .map_err(wrong)?;
        let [x, y] = self.axes;
        chart
            .configure_mesh()
            .x_desc(x)
            .y_desc(y)
            .light_line_style(WHITE)
            .x_label_formatter(&short)
            .y_label_formatter(&short)
            .draw()
            .map_err(wrong)?;
        for (line, colour) in self.lines.iter().zip(COLOURS.iter().cycle()) {
            let marks = line.points.iter().map(|point| Circle::new(*point, 4, colour.filled()));
            if line.is_theirs {
                let marks = line.points.iter().map(|point| Cross::new(*point, 5, colour.stroke_width(2)));
                chart.draw_series(marks).map_err(wrong)?;
            } else {
                let series = LineSeries::new(line.points.iter().copied(), colour.stroke_width(2));
                chart.draw_series(series).map_err(wrong)?;
                chart.draw_series(marks).map_err(wrong)?;
            }
        }
        // A chart's own legend cannot lie outside it.
        for ((line, colour), row) in self.lines.iter().zip(COLOURS.iter().cycle()).zip(0..) {
            let (x, y) = ((SIZE_PX.0 - LEGEND_PX) as i32 + 24, 50 + 20 * row);
            root.draw(&Text::new(line.name.as_str(), (x + 12, y - 4), ("sans-serif", 14))).map_err(wrong)?;
            if line.is_theirs {
                root.draw(&Cross::new((x, y), 5, colour.stroke_width(2))).map_err(wrong)?;
            } else {
                root.draw(&Circle::new((x, y), 5, colour.filled())).map_err(wrong)?;
            }
        }
        root.present().map_err(wrong)
    }
}

/// 32768 as 32K.
fn short(value: &f64) -> String {
    if *value >= 1000.0 {
        format!("{:.0}K", value / 1000.0)
    } else {
        format!("{}", (value * 1000.0).round() / 1000.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_figure_has_its_axes_its_legend_and_both_kinds_of_points() {
        let line = |name: &str, is_theirs| Line {
            name: name.into(),
            is_theirs,
            points: vec![(1000.0, 4.0), (32000.0, 1.2)],
        };
        for is_log in [false, true] {
            let folder = tempfile::tempdir().expect("a folder");
            let path = folder.path().join("figure.svg");
            let lines = vec![line("ours", false), line("theirs", true)];
            let axes = ["steps in an epoch", "time, alone = 1"];
            Figure { title: "A figure", axes, is_log, lines }.draw(&path).expect("room");
            let svg = std::fs::read_to_string(path).expect("drawn");
            for word in
                ["A figure", "steps in an epoch", "time, alone = 1", "ours", "theirs", "<circle", "<polyline"]
            {
                assert!(svg.contains(word), "{word}");
            }
        }
        let empty = Figure { title: "x", axes: Default::default(), is_log: false, lines: Vec::new() };
        assert!(empty.draw(Path::new("/nowhere")).is_err());
    }
}
