//! Draws the speeds of `pollux-lab bench book` as SVG: a bar for the median, and a line from the slowest round to the
//! fastest.

use serde_json::Value;

struct Series {
    /// The system's name in the data.
    key: &'static str,
    name: &'static str,
    colour: &'static str,
}

/// Pollux is blue, and its peers are not.
const SERIES: [Series; 5] = [
    Series { key: "alone", name: "Pollux, no backup", colour: "#a6c8e4" },
    Series { key: "protected", name: "Pollux, protected", colour: "#337ebe" },
    Series { key: "published", name: "the same at a published port", colour: "#1b4569" },
    Series { key: "gvisor", name: "gVisor, no backup", colour: "#999999" },
    Series { key: "standby", name: "PostgreSQL with a synchronous standby", colour: "#e69f00" },
];

// These are in pixels.
const WIDTH: f64 = 820.0;
const LEFT: f64 = 270.0;
const PLOT_WIDTH: f64 = 500.0;
const BAR_HEIGHT: f64 = 13.0;
const ROW_GAP: f64 = 10.0;
const LINE_HEIGHT: f64 = 18.0;
/// The speed between two lines of the grid.
const GRID_STEP: f64 = 0.25;

struct Bar {
    colour: &'static str,
    low: f64,
    median: f64,
    high: f64,
}

/// Returns a bar for each system that has a speed in `row`.
fn bars(row: &Value) -> Vec<Bar> {
    let mut bars = Vec::new();
    for series in &SERIES {
        let values = row["systems"][series.key].as_array().into_iter().flatten();
        let mut speeds = Vec::from_iter(values.filter_map(Value::as_f64));
        speeds.sort_by(f64::total_cmp);
        let Some(last) = speeds.len().checked_sub(1) else { continue };
        let median = f64::midpoint(speeds[last / 2], speeds[speeds.len() / 2]);
        bars.push(Bar { colour: series.colour, low: speeds[0], median, high: speeds[last] });
    }
    bars
}

/// `y` is the middle of the line.
fn text(x: f64, y: f64, anchor: &str, content: &str) -> String {
    let content = content.replace('`', "").replace('&', "&amp;").replace('<', "&lt;");
    format!("<text x='{x:.1}' y='{y:.1}' dy='0.35em' text-anchor='{anchor}'>{content}</text>\n")
}

fn rectangle(x: f64, y: f64, width: f64, colour: &str) -> String {
    format!("<rect x='{x:.1}' y='{y:.1}' width='{width:.1}' height='{BAR_HEIGHT}' fill='{colour}'/>\n")
}

/// Returns `None` if `data` has no speeds.
pub(super) fn draw(data: &Value) -> Option<String> {
    let rows = data["speeds"].as_array()?;
    let end = rows.iter().flat_map(bars).fold(1.0, |end, bar| bar.high.max(end));
    let x_of = |speed: f64| LEFT + PLOT_WIDTH * speed / end;
    let mut shapes = String::new();
    let mut y = ROW_GAP;
    for series in &SERIES {
        shapes += &rectangle(LEFT, y, BAR_HEIGHT, series.colour);
        shapes += &text(LEFT + LINE_HEIGHT, y + BAR_HEIGHT / 2.0, "start", series.name);
        y += LINE_HEIGHT;
    }
    y += ROW_GAP;
    let top = y;
    for row in rows {
        shapes += &text(LEFT - 8.0, y + BAR_HEIGHT / 2.0, "end", row["title"].as_str()?);
        for bar in bars(row) {
            let middle = y + BAR_HEIGHT / 2.0;
            shapes += &rectangle(LEFT, y, x_of(bar.median) - LEFT, bar.colour);
            shapes += &format!("<path d='M{:.1} {middle:.1}H{:.1}' stroke='black'/>\n", x_of(bar.low), x_of(bar.high));
            shapes += &text(x_of(bar.high) + 5.0, middle, "start", &format!("{:.2}", bar.median));
            y += BAR_HEIGHT;
        }
        y += ROW_GAP;
    }
    let mut grid = String::new();
    for speed in (0..).map(|line| f64::from(line) * GRID_STEP).take_while(|speed| *speed <= end) {
        grid += &format!("<path d='M{:.1} {top:.1}V{y:.1}' stroke='#cccccc'/>\n", x_of(speed));
        grid += &text(x_of(speed), y + ROW_GAP, "middle", &speed.to_string());
    }
    grid += &text(x_of(end / 2.0), y + ROW_GAP + LINE_HEIGHT, "middle", "speed, Linux = 1");
    let height = y + ROW_GAP + 2.0 * LINE_HEIGHT;
    Some(format!(
        "<svg xmlns='http://www.w3.org/2000/svg' width='{WIDTH}' height='{height}' viewBox='0 0 {WIDTH} {height}' \
         font-family='sans-serif' font-size='12'>\n<rect width='100%' height='100%' fill='white'/>\n\
         {grid}{shapes}</svg>\n"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chart_has_medians_and_room_for_a_faster_peer() {
        let systems = serde_json::json!({ "protected": [0.6, 0.2, 0.3], "gvisor": [], "standby": [1.25] });
        let svg = draw(&serde_json::json!({ "speeds": [{ "title": "`a` & b", "systems": systems }] })).unwrap();
        for expected in [">a &amp; b<", ">0.30<", "width='120.0'", "width='500.0'"] {
            assert!(svg.contains(expected), "{expected}: {svg}");
        }
    }
}
