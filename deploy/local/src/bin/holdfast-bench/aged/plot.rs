//! Draws the pause at a takeover against the node's size, as SVG.

use super::Aged;

const LEFT: f64 = 60.0;
const BOTTOM: f64 = 250.0;
const WIDTH: f64 = 520.0;
const HEIGHT: f64 = 210.0;

pub fn svg(all: &[Aged]) -> String {
    let kills =
        || all.iter().flat_map(|aged| aged.steps.takeovers.kills.iter().map(move |kill| (aged, kill.settled_ms)));
    let step = (kills().map(|(_, ms)| ms).fold(1.0, f64::max) / 1000.0).ceil() * 250.0;
    let most = all.iter().map(|aged| aged.percent.channels()).max().unwrap_or(1) as f64;
    let x = |aged: &Aged| LEFT + WIDTH * aged.percent.channels() as f64 / most;
    let y = |ms: f64| BOTTOM - HEIGHT * ms / (4.0 * step);
    let text = |x: f64, y: f64, anchor: &str, text: &dyn std::fmt::Display| {
        format!(r#"<text x="{x:.0}" y="{y:.0}" text-anchor="{anchor}">{text}</text>"#)
    };

    let mut parts = vec![
        r#"<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 620 300" font-family="sans-serif" font-size="13">"#
            .into(),
        r#"<rect width="620" height="300" fill="white"/>"#.into(),
        text(10.0, 20.0, "start", &"Seconds from kill -9 to the next payment: each kill, and the median"),
        text(LEFT + WIDTH / 2.0, 290.0, "middle", &"channels; graph, wallet and payments grow with them"),
    ];
    for ms in (0..=4).map(|line| f64::from(line) * step) {
        parts.push(format!(r##"<path d="M{LEFT} {:.0}h{WIDTH}" stroke="#ddd"/>"##, y(ms)));
        parts.push(text(LEFT - 12.0, y(ms) + 4.0, "end", &(ms / 1000.0)));
    }
    parts.extend(all.iter().map(|aged| text(x(aged), BOTTOM + 20.0, "middle", &aged.percent.channels())));
    parts.extend(
        kills().map(|(aged, ms)| format!(r##"<circle cx="{:.0}" cy="{:.0}" r="3" fill="#999"/>"##, x(aged), y(ms))),
    );
    let line: Vec<_> =
        all.iter().map(|aged| format!("{:.0},{:.0}", x(aged), y(aged.steps.takeovers.median_settled_ms))).collect();
    parts.push(format!(r##"<polyline points="{}" fill="none" stroke="#1f5fa8" stroke-width="2"/>"##, line.join(" ")));
    parts.join("\n") + "\n</svg>\n"
}
