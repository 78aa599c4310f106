//! Draws the speeds of `bench native`: a bar for the median, and a line from the slowest round to the fastest.

use super::rows::Row;
use super::{Cells, System, median, speeds};
use anyhow::Result;
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};
use std::path::Path;

struct Series {
    system: System,
    name: &'static str,
    colour: RGBColor,
}

const SERIES: [Series; 2] = [
    Series { system: System::Alone, name: "unprotected", colour: RGBColor(166, 200, 228) },
    Series { system: System::Protected, name: "protected", colour: RGBColor(51, 126, 190) },
];
/// The height of a bar, as a fraction of a row's.
const BAR: f64 = 0.38;

/// Writes an SVG file with the rows that are speeds.
pub fn draw(results: &[(&Row, Cells)], path: &Path) -> Result<()> {
    let rows: Vec<_> = results.iter().filter(|(row, _)| row.is_speed()).collect();
    let mut end: f64 = 1.0;
    for (_, cells) in &rows {
        end = SERIES.iter().flat_map(|series| speeds(cells, series.system)).fold(end, f64::max);
    }
    let count = rows.len().max(1) as u32;
    let root = SVGBackend::new(path, (820, 80 + 36 * count)).into_drawing_area();
    root.fill(&WHITE)?;
    let font = TextStyle::from(("sans-serif", 15));
    let before = font.pos(Pos::new(HPos::Right, VPos::Center));
    let after = font.pos(Pos::new(HPos::Left, VPos::Center));
    let mut builder = ChartBuilder::on(&root);
    builder.margin_top(34).margin_left(290).margin_right(50).x_label_area_size(44);
    let mut chart = builder.build_cartesian_2d(0.0..end, f64::from(count)..0.0)?;
    chart.configure_mesh().disable_y_mesh().max_light_lines(0).label_style(font).x_desc("speed, Linux = 1").draw()?;
    for (index, (row, cells)) in rows.iter().enumerate() {
        let (x, y) = chart.backend_coord(&(0.0, index as f64 + BAR));
        root.draw_text(&row.title.replace('`', ""), &before, (x - 8, y))?;
        for (position, series) in SERIES.iter().enumerate() {
            let speeds = speeds(cells, series.system);
            let Some(speed) = median(&speeds) else { continue };
            let top = index as f64 + position as f64 * BAR;
            let low = (speeds.iter().copied().fold(speed, f64::min), top + BAR / 2.0);
            let high = (speeds.iter().copied().fold(speed, f64::max), top + BAR / 2.0);
            chart.draw_series([Rectangle::new([(0.0, top), (speed, top + BAR)], series.colour.filled())])?;
            chart.draw_series([PathElement::new([low, high], BLACK)])?;
            let (x, y) = chart.backend_coord(&high);
            root.draw_text(&format!("{speed:.2}"), &after, (x + 5, y))?;
        }
    }
    for (series, x) in SERIES.iter().zip([290, 410]) {
        root.draw(&Rectangle::new([(x, 10), (x + 12, 22)], series.colour.filled()))?;
        root.draw_text(series.name, &after, (x + 18, 16))?;
    }
    Ok(root.present()?)
}
