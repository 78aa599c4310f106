//! Draws line charts and bar charts as SVG.

use super::spread::Spread;
use anyhow::{Result, anyhow};
use plotters::coord::ranged1d::{AsRangedCoord, ValueFormatter};
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};
use std::path::Path;

/// A line chart.
pub struct Figure {
    pub title: &'static str,
    /// Labels of the x and y axes, with units.
    pub axes: [&'static str; 2],
    /// Whether both axes are logarithmic.
    pub is_log_scale: bool,
    /// Data series, in legend order.
    pub lines: Vec<Line>,
}

/// A data series.
pub struct Line {
    /// Label in the legend.
    pub name: String,
    /// Published data is drawn as unconnected points.
    pub is_published: bool,
    /// Points in ascending x order.
    pub points: Vec<(f64, f64)>,
    /// The x, the lowest and the highest y of each point that has several measurements.
    ranges: Vec<(f64, f64, f64)>,
}

impl Line {
    pub fn measured(name: &str, points: Vec<(f64, f64)>) -> Self {
        Self { name: name.into(), is_published: false, points, ranges: Vec::new() }
    }

    /// Inserts a point, with a vertical bar for its range.
    pub fn add(&mut self, x: f64, y: Spread) {
        self.points.insert(self.points.partition_point(|(other, _)| *other < x), (x, y.median));
        self.ranges.push((x, y.min, y.max));
    }

    pub fn published(name: &str, points: Vec<(f64, f64)>) -> Self {
        Self { is_published: true, ..Self::measured(name, points) }
    }
}

const SIZE_PX: (u32, u32) = (900, 440);
/// Width of the legend, which is placed outside the plot area.
const LEGEND_PX: u32 = 220;
/// Colour-blind-safe palette (Okabe and Ito).
const COLOURS: [RGBColor; 7] = [
    RGBColor(0, 114, 178),
    RGBColor(213, 94, 0),
    RGBColor(0, 158, 115),
    RGBColor(204, 121, 167),
    RGBColor(230, 159, 0),
    RGBColor(86, 180, 233),
    RGBColor(0, 0, 0),
];

fn draw_error(error: impl std::fmt::Display) -> anyhow::Error {
    anyhow!("cannot draw the figure: {error}")
}

impl Figure {
    /// Writes the figure to an SVG file.
    pub fn draw(&self, path: &Path) -> Result<()> {
        let mut all = Vec::from_iter(self.lines.iter().flat_map(|line| line.points.clone()));
        all.extend(self.lines.iter().flat_map(|line| &line.ranges).flat_map(|&(x, min, max)| [(x, min), (x, max)]));
        let points = || all.iter();
        let (low, high) = points().fold((f64::MAX, f64::MIN), |(low, high), (x, _)| (low.min(*x), high.max(*x)));
        let top = points().fold(1.0, |top: f64, (_, y)| top.max(*y)) * 1.08;
        anyhow::ensure!(low <= high, "cannot draw {:?}: no data points", self.title);
        if self.is_log_scale {
            let bottom = points().fold(top, |bottom, (_, y)| bottom.min(*y)) * 0.8;
            self.draw_with_axes(path, (low * 0.9..high * 1.1).log_scale(), (bottom..top * 1.2).log_scale())
        } else {
            self.draw_with_axes(path, 0.0..high * 1.05, 0.0..top)
        }
    }

    fn draw_with_axes<X>(&self, path: &Path, x_range: X, y_range: X) -> Result<()>
    where
        X: AsRangedCoord<Value = f64>,
        X::CoordDescType: ValueFormatter<f64>,
    {
        let root = SVGBackend::new(path, SIZE_PX).into_drawing_area();
        root.fill(&WHITE).map_err(draw_error)?;
        let mut chart = ChartBuilder::on(&root)
            .caption(self.title, ("sans-serif", 17))
            .margin(12)
            .margin_right(LEGEND_PX)
            .x_label_area_size(42)
            .y_label_area_size(58)
            .build_cartesian_2d(x_range, y_range)
            .map_err(draw_error)?;
        let [x, y] = self.axes;
        chart
            .configure_mesh()
            .x_desc(x)
            .y_desc(y)
            .light_line_style(WHITE)
            .x_label_formatter(&format_tick)
            .y_label_formatter(&format_tick)
            .draw()
            .map_err(draw_error)?;
        for (line, colour) in self.lines.iter().zip(COLOURS.iter().cycle()) {
            let markers = line.points.iter().map(|point| Circle::new(*point, 4, colour.filled()));
            if line.is_published {
                let markers = line.points.iter().map(|point| Cross::new(*point, 5, colour.stroke_width(2)));
                chart.draw_series(markers).map_err(draw_error)?;
            } else {
                let series = LineSeries::new(line.points.iter().copied(), colour.stroke_width(2));
                chart.draw_series(series).map_err(draw_error)?;
                let bars = line.ranges.iter().map(|&(x, min, max)| PathElement::new([(x, min), (x, max)], colour));
                chart.draw_series(bars).map_err(draw_error)?;
                chart.draw_series(markers).map_err(draw_error)?;
            }
        }
        // Draw the legend manually, because the built-in one must lie inside the plot area.
        for ((line, colour), row) in self.lines.iter().zip(COLOURS.iter().cycle()).zip(0..) {
            let x = (SIZE_PX.0 - LEGEND_PX) as i32 + 24;
            let y = 50 + 20 * row;
            root.draw(&Text::new(line.name.as_str(), (x + 12, y - 4), ("sans-serif", 14))).map_err(draw_error)?;
            if line.is_published {
                root.draw(&Cross::new((x, y), 5, colour.stroke_width(2))).map_err(draw_error)?;
            } else {
                root.draw(&Circle::new((x, y), 5, colour.filled())).map_err(draw_error)?;
            }
        }
        root.present().map_err(draw_error)
    }
}

/// Writes small figures side by side to an SVG file. They have logarithmic axes, and the legend of the first.
pub fn draw_grid(figures: &[Figure], path: &Path) -> Result<()> {
    const COLUMNS: usize = 3;
    const CELL_PX: (u32, u32) = (300, 190);
    const LEGEND_HEIGHT_PX: u32 = 26;
    let rows = figures.len().div_ceil(COLUMNS);
    let size = (CELL_PX.0 * COLUMNS as u32, CELL_PX.1 * rows as u32 + LEGEND_HEIGHT_PX);
    let root = SVGBackend::new(path, size).into_drawing_area();
    root.fill(&WHITE)?;
    let (legend, grid) = root.split_vertically(LEGEND_HEIGHT_PX);
    for ((line, colour), column) in figures.iter().take(1).flat_map(|figure| &figure.lines).zip(COLOURS).zip(0..) {
        let x = 50 + 100 * column;
        legend.draw(&Circle::new((x, 13), 5, colour.filled()))?;
        legend.draw(&Text::new(line.name.as_str(), (x + 12, 9), ("sans-serif", 14)))?;
    }
    for (figure, cell) in figures.iter().zip(grid.split_evenly((rows, COLUMNS))) {
        let points = || figure.lines.iter().flat_map(|line| &line.points);
        let (left, right) = points().fold((f64::MAX, f64::MIN), |(low, high), (x, _)| (low.min(*x), high.max(*x)));
        let (bottom, top) = points().fold((f64::MAX, f64::MIN), |(low, high), (_, y)| (low.min(*y), high.max(*y)));
        // Whole powers of ten, so that noise does not look like growth.
        let y_range = 10f64.powf(bottom.log10().floor())..10f64.powf(top.log10().ceil());
        let mut builder = ChartBuilder::on(&cell);
        builder.caption(figure.title, ("sans-serif", 14)).margin(8).x_label_area_size(34).y_label_area_size(44);
        let mut chart = builder.build_cartesian_2d((left * 0.8..right * 1.25).log_scale(), y_range.log_scale())?;
        let mut mesh = chart.configure_mesh();
        mesh.x_desc(figure.axes[0]).y_desc(figure.axes[1]).light_line_style(WHITE).x_labels(5).y_labels(4);
        mesh.x_label_formatter(&format_tick).y_label_formatter(&format_tick).draw()?;
        for (line, colour) in figure.lines.iter().zip(COLOURS) {
            chart.draw_series(LineSeries::new(line.points.iter().copied(), colour.stroke_width(2)))?;
            chart.draw_series(line.points.iter().map(|point| Circle::new(*point, 3, colour.filled())))?;
        }
    }
    Ok(root.present()?)
}

/// Formats an axis label, for example 32000 as 32K.
fn format_tick(value: &f64) -> String {
    if *value >= 1000.0 { format!("{:.0}K", value / 1000.0) } else { format!("{}", (value * 1000.0).round() / 1000.0) }
}

/// A bar chart with one group of bars per workload, and one bar per system. Bars start at the relative speed 1.
pub struct BarChart {
    pub title: String,
    /// Names of the systems.
    pub series: Vec<String>,
    /// Each workload's name, and the relative speed of each system.
    pub groups: Vec<(String, Vec<Option<f64>>)>,
}

/// Returns the chart as SVG. The axis is logarithmic.
pub fn draw_bars(chart: &BarChart) -> Result<String> {
    let BarChart { title, series, groups } = chart;
    let speeds = groups.iter().flat_map(|(_, speeds)| speeds.iter().flatten());
    let (low, high) = speeds.fold((0.5f64, 2.0f64), |(low, high), s| (low.min(*s), high.max(*s)));
    let low = low.max(0.001) / 1.5;
    let rows_per_group = series.len() + 1;
    let mut svg = String::new();
    let rows = (groups.len() * rows_per_group).max(1) as i32;
    let root = SVGBackend::with_string(&mut svg, (900, 80 + 9 * rows as u32)).into_drawing_area();
    root.fill(&WHITE)?;
    let mut builder = ChartBuilder::on(&root);
    builder.caption(title, ("sans-serif", 15)).margin_left(130).margin_right(170).x_label_area_size(24);
    let mut chart = builder.build_cartesian_2d((low..high * 1.5).log_scale(), rows..0)?;
    chart.configure_mesh().disable_y_mesh().draw()?;
    let style = TextStyle::from(("sans-serif", 13));
    for (group, (name, speeds)) in groups.iter().enumerate() {
        let top = (group * rows_per_group) as i32;
        let (x, y) = chart.backend_coord(&(low, top));
        root.draw_text(name, &style.pos(Pos::new(HPos::Right, VPos::Top)), (x - 6, y))?;
        chart.draw_series(speeds.iter().zip(top..).zip(COLOURS).filter_map(|((speed, row), colour)| {
            Some(Rectangle::new([(1.0, row), ((*speed)?.max(low), row + 1)], colour.filled()))
        }))?;
    }
    for ((name, colour), row) in series.iter().zip(COLOURS).zip(0..) {
        root.draw_text(name, &style.color(&colour), (740, 30 + 16 * row))?;
    }
    root.present()?;
    drop((chart, builder));
    drop(root);
    Ok(svg)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figure_contains_axes_legend_and_series() {
        let line =
            |name, is_published| Line { is_published, ..Line::measured(name, vec![(1000.0, 4.0), (32000.0, 1.2)]) };
        for is_log_scale in [false, true] {
            let directory = tempfile::tempdir().expect("create a temporary directory");
            let path = directory.path().join("figure.svg");
            let lines = vec![line("ours", false), line("theirs", true)];
            let axes = ["steps in an epoch", "time, alone = 1"];
            Figure { title: "A figure", axes, is_log_scale, lines }.draw(&path).unwrap();
            let svg = std::fs::read_to_string(path).expect("read the SVG file");
            for word in ["A figure", "steps in an epoch", "time, alone = 1", "ours", "theirs", "<circle", "<polyline"] {
                assert!(svg.contains(word), "{word}");
            }
        }
        let empty = Figure { title: "x", axes: Default::default(), is_log_scale: false, lines: Vec::new() };
        assert!(empty.draw(Path::new("/nowhere")).is_err());
    }
}
