//! Line charts as inline SVG.
//!
//! Invariant: a period without data is a gap, never a zero. Lines differ in dashes as well as
//! colour.

use std::fmt::Write;

use maud::{Markup, html};
use postrider_adapter::text::format_time;
use postrider_core::Timestamp;
use postrider_host::to_f64;

use crate::html::render_text;
use crate::series::Point;

/// The size of the plot in SVG units. CSS scales it to fit the page.
const WIDTH: f64 = 720.0;
const HEIGHT: f64 = 200.0;
/// The most lines in one chart. The style sheet defines this many line styles.
pub(crate) const MAX_LINES: usize = 6;
/// The time axis spans at least this many intervals between points, even if a new relay has fewer
/// points.
const MIN_STEPS: u64 = 6;
/// What a chart says until its first point is recorded.
pub(crate) const NO_DATA: &str = "No data yet";

/// A chart of one figure, such as the lag, over time.
pub(crate) struct Chart {
    pub(crate) title: &'static str,
    pub(crate) note: &'static str,
    pub(crate) select: fn(&Point) -> Option<f64>,
    pub(crate) format: fn(f64) -> String,
    /// The values at which the y axis may end. For a higher peak, the last value is doubled until
    /// the peak fits.
    pub(crate) tops: &'static [f64],
}

impl Chart {
    /// Draws one line for each sink, or shows the text `empty` if there is no data.
    pub(crate) fn draw(&self, sinks: &[(&str, &[Point])], step_ms: u64, empty: &str) -> Markup {
        let points = || sinks.iter().flat_map(|(_, points)| *points);
        let end = points().map(|point| point.at_ms).max().unwrap_or(0);
        let start = points().map(|point| point.at_ms).min().unwrap_or(0);
        let start = start.min(end.saturating_sub(MIN_STEPS * step_ms));
        let peak = points().filter_map(self.select).reduce(f64::max);
        let top = self.choose_top(peak.unwrap_or(0.0));
        let clock =
            |ms| format_time(Timestamp::from_millis(ms)).get(11..16).unwrap_or("").to_owned();
        let summary = peak.map_or("no data".to_owned(), |peak| (self.format)(peak));
        let label =
            format!("{} from {} to {} UTC; peak: {summary}", self.title, clock(start), clock(end));
        let middle = start.midpoint(end);
        // The axis spans at least a minute, so only the middle label can repeat another.
        let is_repeat = [start, end].map(clock).contains(&clock(middle));
        let ticks = if is_repeat { vec![start, end] } else { vec![start, middle, end] };
        html! {
            figure.card.chart {
                figcaption { strong { (self.title) } span { (self.note) } }
                @if peak.is_none() {
                    p.empty { (empty) }
                } @else {
                    .plot {
                        .y aria-hidden="true" {
                            @for part in [1.0, 0.5, 0.0] { span { ((self.format)(top * part)) } }
                        }
                        svg viewBox="0 0 720 200" preserveAspectRatio="none" role="img"
                            aria-label=(label) {
                            path.grid d="M0 0H720M0 100H720M0 200H720" {}
                            @for (index, (_, points)) in sinks.iter().enumerate() {
                                path class={ "line s" (index) }
                                    d=(self.build_path(points, (start, end), step_ms, top)) {}
                            }
                        }
                        .x aria-hidden="true" {
                            @for ms in ticks {
                                span data-ms=(ms) { (clock(ms)) " UTC" }
                            }
                        }
                    }
                    (self.draw_legend(sinks))
                }
            }
        }
    }

    fn draw_legend(&self, sinks: &[(&str, &[Point])]) -> Markup {
        html! {
            ul.legend { @for (index, (name, points)) in sinks.iter().enumerate() {
                @let peak = points.iter().filter_map(self.select).reduce(f64::max);
                li {
                    svg viewBox="0 0 24 8" aria-hidden="true" {
                        path class={ "line s" (index) } d="M1 4H23" {}
                    }
                    (render_text(name))
                    @if let Some(peak) = peak { span { "peak " ((self.format)(peak)) } }
                }
            } }
        }
    }

    fn choose_top(&self, peak: f64) -> f64 {
        let last = self.tops.last().copied().unwrap_or(1.0);
        let beyond = || last * (peak / last).log2().ceil().exp2();
        self.tops.iter().copied().find(|top| *top >= peak).unwrap_or_else(beyond)
    }

    fn build_path(
        &self,
        points: &[Point],
        (start, end): (u64, u64),
        step_ms: u64,
        top: f64,
    ) -> String {
        let mut path = String::new();
        let mut previous = None;
        for point in points {
            let Some(value) = (self.select)(point) else { continue };
            let x = to_f64(point.at_ms - start) / to_f64((end - start).max(1)) * WIDTH;
            let y = HEIGHT - value / top * HEIGHT;
            // Samples are not taken exactly once per `step_ms`, so a single point may be missing
            // although the relay ran. Only a longer gap breaks the line.
            let _ = match previous.replace(point.at_ms) {
                Some(at) if point.at_ms - at <= 2 * step_ms => write!(path, "L{x:.0} {y:.0}"),
                _ => write!(path, "M{x:.0} {y:.0}m-4 0h4"),
            };
        }
        path
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_axis_repeats_no_label() {
        let chart = Chart {
            title: "Rate",
            note: "",
            select: |point| Some(point.rate),
            format: |rate| rate.to_string(),
            tops: &[1.0],
        };
        let count_labels = |seconds: [u64; 2]| {
            let points = seconds.map(|second| Point {
                at_ms: second * 1_000,
                rate: 1.0,
                lag_seconds: 0.0,
                latency_seconds: None,
                refusal_rate: None,
                retry_rate: None,
            });
            let html = chart.draw(&[("sink", &points[..])], 10_000, NO_DATA).into_string();
            html.matches("data-ms").count()
        };
        assert_eq!([[60, 120], [100, 160], [60, 180]].map(count_labels), [2, 2, 3]);
    }
}
