//! Draws the bar chart of a benchmark: one group of bars per workload, and one bar per system. Bars start at relative
//! speed 1, the baseline.

use crate::papers::figure::COLOURS;
use anyhow::Result;
use plotters::prelude::*;
use plotters::style::text_anchor::{HPos, Pos, VPos};

pub struct Chart {
    pub title: String,
    /// Names of the systems.
    pub series: Vec<String>,
    /// Each workload's name, and the relative speed of each system.
    pub groups: Vec<(String, Vec<Option<f64>>)>,
}

/// Returns the chart as SVG. The axis is logarithmic.
pub fn draw(Chart { title, series, groups }: &Chart) -> Result<String> {
    let speeds = groups.iter().flat_map(|(_, speeds)| speeds.iter().flatten());
    let (low, high) = speeds.fold((0.5f64, 2.0f64), |(low, high), s| (low.min(*s), high.max(*s)));
    let (low, rows_per_group) = (low.max(0.001) / 1.5, series.len() + 1);
    let (mut svg, rows) = (String::new(), (groups.len() * rows_per_group).max(1) as i32);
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
