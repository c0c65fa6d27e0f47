//! Draws the series of a soak as one SVG picture.

use super::series::Series;

const COLUMNS: usize = 3;
/// The size of a chart, and of its cell, which also holds its caption and a margin.
const CHART: (f64, f64) = (300.0, 80.0);
const CELL: (usize, usize) = (320, 120);
const TITLE_HEIGHT: usize = 30;

/// Returns one chart for each series that has changed. Each scale begins at zero.
pub(super) fn draw(title: &str, series: &[Series]) -> String {
    let has_changed = |one: &&Series| one.values.windows(2).any(|pair| pair[0] != pair[1]);
    let charts = Vec::from_iter(series.iter().filter(has_changed).enumerate().map(draw_chart));
    let width = COLUMNS * CELL.0;
    let height = TITLE_HEIGHT + charts.len().div_ceil(COLUMNS) * CELL.1;
    format!(
        "<svg xmlns='http://www.w3.org/2000/svg' viewBox='0 0 {width} {height}' \
         font-family='sans-serif' font-size='12'>\n\
         <rect width='100%' height='100%' fill='white'/>\n\
         <text x='10' y='20' font-size='16'>{title}</text>\n{}</svg>\n",
        charts.concat()
    )
}

fn draw_chart((place, series): (usize, &Series)) -> String {
    let (width, height) = CHART;
    let top = series.values.iter().copied().fold(f64::MIN_POSITIVE, f64::max);
    let step = width / (series.values.len() - 1) as f64;
    let points = Vec::from_iter(series.values.iter().enumerate().map(|(number, value)| {
        format!("{:.1},{:.1}", number as f64 * step, height * (1.0 - value / top))
    }));
    format!(
        "<g transform='translate({},{})'><text y='-6'>{}: 0 to {top:.1} {}</text>\
         <rect width='{width}' height='{height}' fill='#f3f3f3'/>\
         <polyline points='{}' fill='none' stroke='#1f5fa8'/></g>\n",
        10 + place % COLUMNS * CELL.0,
        TITLE_HEIGHT + 25 + place / COLUMNS * CELL.1,
        series.name,
        series.unit.name(),
        points.join(" ")
    )
}
