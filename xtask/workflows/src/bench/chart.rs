//! The chart on the performance page: some of the ratios in the appendix, as bars.
//!
//! All are costs, so a shorter bar is always better.

use std::path::PathBuf;

use anyhow::{Context, Result};

use super::page;

/// Each bar's title, and its benchmark, case and measurement in the appendix.
#[rustfmt::skip]
const BARS: [(&str, [&str; 3]); 10] = [
    ("Kubernetes with 1000 nodes: CPU usage", ["bench kubernetes", "Kubernetes", "CPU usage (millicores)"]),
    ("130 000 node leases: CPU per update", ["bench nodes", "130 000 nodes", "server CPU per update (µs)"]),
    ("1000 clients: CPU per put", ["bench", "put, 1000 clients", "server CPU per operation (µs)"]),
    ("200 000 puts: peak memory", ["bench quiet", "200 000 puts from 1000 clients", "peak memory (MB)"]),
    ("one client: median put latency", ["bench", "put, 1 client", "median latency (µs)"]),
    ("100 MB/s and 150 ms link: catch-up time", ["bench links", "100 MB/s, 150 ms", "log catch-up time (s)"]),
    ("10 puts per second: disk writes", ["bench quiet", "10 puts per second", "disk writes per member (kB/s)"]),
    ("idle: CPU usage", ["bench quiet", "idle", "CPU usage of all members (millicores)"]),
    ("a million keys: peak memory", ["bench store", "load", "peak memory (MB)"]),
    ("a million keys: restart after kill -9", ["bench store", "restart after kill -9", "time (s)"]),
];

/// Sizes in pixels: the title column, the longest bar, the space for its label, and the height of a row.
const TITLE_WIDTH: f64 = 320.0;
const MAX_BAR_WIDTH: f64 = 400.0;
const LABEL_WIDTH: f64 = 50.0;
const ROW_HEIGHT: f64 = 26.0;

/// Returns the path of the SVG file.
pub fn path() -> PathBuf {
    page::overview_path().with_extension("svg")
}

/// Renders the chart for the measurements in `page` as SVG.
pub fn draw(page: &str) -> Result<String> {
    let ratio = |(title, name): (&'static str, _)| {
        let ratio = page::cell(page, name)?.ratio();
        Ok((
            title,
            ratio.with_context(|| format!("`{title}` has no ratio"))?,
        ))
    };
    let mut bars: Vec<(&str, f64)> = BARS.into_iter().map(ratio).collect::<Result<_>>()?;
    bars.sort_by(|a, b| a.1.total_cmp(&b.1));
    let unit = MAX_BAR_WIDTH / bars.iter().fold(1.0, |max, (_, ratio)| ratio.max(max));
    let width = TITLE_WIDTH + MAX_BAR_WIDTH + LABEL_WIDTH;
    let height = ROW_HEIGHT * (BARS.len() as f64 + 3.0);
    let etcd_x = TITLE_WIDTH + unit;
    let top = 2.0 * ROW_HEIGHT;
    let bottom = height - ROW_HEIGHT / 2.0;
    // The background is for pages with a dark theme.
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{width}\" height=\"{height}\" viewBox=\"0 0 {width} {height}\" \
         font-family=\"sans-serif\" font-size=\"13\" fill=\"#1f2328\">\n\
         <rect width=\"{width}\" height=\"{height}\" fill=\"#fff\"/>\n\
         <text x=\"12\" y=\"22\" font-weight=\"bold\">Cost of node-bin relative to etcd (shorter is better)</text>\n\
         <path d=\"M{etcd_x:.0} {top}V{bottom}\" stroke=\"#1f2328\" stroke-dasharray=\"4 3\"/>\n\
         <text x=\"{etcd_x:.0}\" y=\"{}\" text-anchor=\"middle\">etcd = 1</text>\n",
        top - 6.0
    );
    for (row, (title, ratio)) in (0..).zip(bars) {
        let y = top + ROW_HEIGHT * f64::from(row) + 6.0;
        let length = ratio * unit;
        let baseline = y + 13.0;
        let colour = if ratio > 1.0 { "#d1711f" } else { "#2f6fb5" };
        svg += &format!(
            "<text x=\"{}\" y=\"{baseline}\" text-anchor=\"end\">{title}</text>\n\
             <rect x=\"{TITLE_WIDTH}\" y=\"{y}\" width=\"{length:.0}\" height=\"17\" fill=\"{colour}\"/>\n\
             <text x=\"{:.0}\" y=\"{baseline}\" stroke=\"#fff\" stroke-width=\"4\" paint-order=\"stroke\">{}</text>\n",
            TITLE_WIDTH - 8.0,
            TITLE_WIDTH + length + 6.0,
            page::format_ratio(ratio),
        );
    }
    Ok(svg + "</svg>\n")
}
