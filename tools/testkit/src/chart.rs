//! SVG charts for the soak and fault test reports: panels stacked on a shared time axis.

use std::fmt::Write as _;

/// Style sheet for report pages. It defines the chart colors for light and dark mode.
pub const STYLE: &str = include_str!("report.css");

// Dimensions are in SVG units; the page scales the chart.
pub const WIDTH: f64 = 1_080.0;
pub const LEFT: f64 = 130.0;
pub const RIGHT: f64 = 20.0;
pub const PANEL: f64 = 130.0;
pub const GAP: f64 = 14.0;
const TITLE_HEIGHT: f64 = 34.0;
/// Approximate width of a character.
const CHAR_WIDTH: f64 = 5.6;
const NODE_COLOURS: u64 = 10;

/// A legend name, a CSS class and one value per time step. `None` leaves a gap.
pub type Curve = (String, String, Vec<Option<f64>>);

pub struct Chart {
    step_us: u64,
    end_us: u64,
    body: String,
    /// Vertical position of the next element.
    pub y: f64,
}

impl Chart {
    /// The time axis runs from 0 to `end_us`, with one data point every `step_us`.
    pub fn new(step_us: u64, end_us: u64) -> Self {
        Self { step_us, end_us: end_us.max(1), body: String::new(), y: 0.0 }
    }

    /// Appends raw SVG.
    pub fn append(&mut self, text: std::fmt::Arguments<'_>) {
        self.body.write_fmt(text).expect("writing to a String cannot fail");
        self.body.push('\n');
    }

    /// Horizontal position of a time, clamped to the axis.
    pub fn x(&self, at_us: u64) -> f64 {
        let fraction = at_us.min(self.end_us) as f64 / self.end_us as f64;
        LEFT + fraction * (WIDTH - LEFT - RIGHT)
    }

    /// Horizontal position of the middle of a step.
    fn x_of_step(&self, step: usize) -> f64 {
        self.x(step as u64 * self.step_us + self.step_us / 2)
    }

    /// Starts a panel. Each legend entry is a name and a CSS class.
    pub fn title(&mut self, title: &str, legend: &[(String, String)]) {
        self.y += TITLE_HEIGHT;
        let base = format_coord(self.y - 10.0);
        self.append(format_args!(
            r#"<text class="title" x="{LEFT}" y="{base}">{}</text>"#,
            escaped(title)
        ));
        let mut x = LEFT + title.chars().count() as f64 * 7.6 + 24.0;
        for (name, class) in legend {
            let at = format_coord(x);
            let top = format_coord(self.y - 19.0);
            let text = format_coord(x + 15.0);
            self.append(format_args!(
                r#"<rect class="{class}" x="{at}" y="{top}" width="10" height="10" rx="2"/>"#
            ));
            self.append(format_args!(
                r#"<text class="small" x="{text}" y="{base}">{}</text>"#,
                escaped(name)
            ));
            x += 15.0 + name.chars().count() as f64 * CHAR_WIDTH + 18.0;
        }
    }

    /// Draws a label in the left margin.
    pub fn label(&mut self, y: f64, text: &str) {
        let x = format_coord(LEFT - 8.0);
        let y = format_coord(y);
        self.append(format_args!(
            r#"<text class="small end" x="{x}" y="{y}">{}</text>"#,
            escaped(text)
        ));
    }

    /// Draws horizontal grid lines. Each tick is a fraction of the panel height and a label.
    pub fn grid(&mut self, unit: &str, ticks: &[(f64, String)]) {
        let right = format_coord(WIDTH - RIGHT);
        for (fraction, label) in ticks {
            let y = self.y + PANEL * (1.0 - fraction);
            let at = format_coord(y);
            self.append(format_args!(
                r#"<line class="grid" x1="{LEFT}" x2="{right}" y1="{at}" y2="{at}"/>"#
            ));
            self.label(y + 3.5, label);
        }
        let x = format_coord(26.0);
        let y = format_coord(self.y + PANEL / 2.0);
        self.append(format_args!(
            r#"<text class="small middle" transform="translate({x} {y}) rotate(-90)">{}</text>"#,
            escaped(unit)
        ));
    }

    /// Draws a linear grid from 0 to `top`.
    pub fn grid_to(&mut self, unit: &str, top: f64) {
        let ticks: Vec<(f64, String)> = [0.0, 0.5, 1.0]
            .into_iter()
            .map(|fraction| (fraction, format_coord(fraction * top)))
            .collect();
        self.grid(unit, &ticks);
    }

    /// Draws a complete panel of lines on a linear scale.
    pub fn curves(&mut self, title: &str, unit: &str, curves: &[Curve]) {
        let legend: Vec<(String, String)> =
            curves.iter().map(|(name, class, _)| (name.clone(), class.clone())).collect();
        self.title(title, &legend);
        let max = curves
            .iter()
            .flat_map(|(.., values)| values.iter().flatten())
            .fold(0.0, |max: f64, value| max.max(*value));
        let top = round_axis_max(max);
        self.grid_to(unit, top);
        for (_, class, values) in curves {
            let points: Vec<Option<f64>> =
                values.iter().map(|value| value.map(|value| value / top)).collect();
            self.line(class, &points);
        }
        self.y += PANEL + GAP;
    }

    /// Draws one point per step, as a fraction of the panel height. `None` leaves a gap.
    pub fn line(&mut self, class: &str, fractions: &[Option<f64>]) {
        let mut path = String::new();
        let mut pen_down = false;
        for (step, fraction) in fractions.iter().enumerate() {
            if let Some(fraction) = fraction {
                let command = if pen_down { 'L' } else { 'M' };
                let x = format_coord(self.x_of_step(step));
                let y = format_coord(self.y + PANEL * (1.0 - fraction));
                write!(path, "{command}{x} {y}").expect("writing to a String cannot fail");
            }
            // An isolated point needs a nonzero length to be visible.
            if fraction.is_some()
                && !pen_down
                && fractions.get(step + 1).is_none_or(Option::is_none)
            {
                path.push_str("h0.1");
            }
            pen_down = fraction.is_some();
        }
        if !path.is_empty() {
            self.append(format_args!(r#"<path class="line {class}" d="{path}"/>"#));
        }
    }

    /// Draws `values` as an area stacked on `below`, then adds them to `below`. `top` is the value
    /// at the top of the panel.
    pub fn layer(&mut self, class: &str, below: &mut [f64], values: &[f64], top: f64) {
        if values.iter().all(|value| *value == 0.0) {
            return;
        }
        let edge = |chart: &Self, step: usize, value: f64| {
            let from = chart.x(step as u64 * chart.step_us);
            let to = chart.x((step as u64 + 1) * chart.step_us);
            (from, to, chart.y + PANEL * (1.0 - value / top))
        };
        let mut path = String::new();
        for (step, (below, value)) in below.iter().zip(values).enumerate() {
            let (from, to, y) = edge(self, step, below + value);
            let command = if step == 0 { 'M' } else { 'L' };
            write!(
                path,
                "{command}{} {}H{}",
                format_coord(from),
                format_coord(y),
                format_coord(to)
            )
            .expect("writing to a String cannot fail");
        }
        for (step, below) in below.iter().enumerate().rev() {
            let (from, to, y) = edge(self, step, *below);
            write!(path, "L{} {}H{}", format_coord(to), format_coord(y), format_coord(from))
                .expect("writing to a String cannot fail");
        }
        self.append(format_args!(r#"<path class="{class}" d="{path}Z"/>"#));
        for (below, value) in below.iter_mut().zip(values) {
            *below += value;
        }
    }

    /// Draws the time axis across all panels.
    fn ticks(&mut self, top: f64, bottom: f64) {
        let step_us = tick_step(self.end_us);
        for at_us in (0..=self.end_us).step_by(usize::try_from(step_us).expect("a day fits")) {
            let x = format_coord(self.x(at_us));
            let high = format_coord(top);
            let low = format_coord(bottom + 5.0);
            let label = format_coord(bottom + 18.0);
            self.append(format_args!(
                r#"<line class="grid" x1="{x}" x2="{x}" y1="{high}" y2="{low}"/>"#
            ));
            self.append(format_args!(
                r#"<text class="small middle" x="{x}" y="{label}">{}</text>"#,
                format_elapsed(at_us)
            ));
        }
    }

    /// Adds the time axis and returns the SVG. `healed_us` marks the end of fault injection.
    pub fn finish(mut self, healed_us: Option<u64>) -> String {
        let top = TITLE_HEIGHT;
        let bottom = self.y - GAP;
        // Draw the grid behind the panels.
        let panels = std::mem::take(&mut self.body);
        self.ticks(top, bottom);
        self.body.push_str(&panels);
        if let Some(healed_us) = healed_us {
            let x = self.x(healed_us);
            let at = format_coord(x);
            let low = format_coord(bottom);
            self.append(format_args!(
                r#"<line class="healed" x1="{at}" x2="{at}" y1="{}" y2="{low}"/>"#,
                format_coord(top - 6.0)
            ));
            // Put the label on the side with more space.
            let (class, x) = if x > WIDTH / 2.0 { ("end", x - 5.0) } else { ("", x + 5.0) };
            let text = format_coord(x);
            self.append(format_args!(
                r#"<text class="small healed-text {class}" x="{text}" y="12">healed</text>"#
            ));
        }
        let middle = format_coord((LEFT + WIDTH - RIGHT) / 2.0);
        let low = format_coord(bottom + 36.0);
        let caption = format!(
            "time since the start of the test run (min:s); one step is {}",
            format_duration(self.step_us)
        );
        self.append(format_args!(
            r#"<text class="small middle" x="{middle}" y="{low}">{caption}</text>"#
        ));
        let height = format_coord(bottom + 46.0);
        let head = format!(
            r#"<svg viewBox="0 0 {WIDTH} {height}" role="img" aria-label="Timeline of the test run">"#
        );
        format!("{head}\n{}</svg>\n", self.body)
    }
}

/// Formats a coordinate with at most one decimal.
pub fn format_coord(value: f64) -> String {
    let text = format!("{value:.1}");
    text.strip_suffix(".0").map_or(text.clone(), str::to_owned)
}

/// Estimates whether `text` fits into `width`.
pub fn fits(text: &str, width: f64) -> bool {
    text.chars().count() as f64 * CHAR_WIDTH + 6.0 <= width
}

/// Rounds an axis maximum up to 1, 2, 3, 4, 5, 6 or 8 times a power of ten.
pub fn round_axis_max(value: f64) -> f64 {
    let power = 10f64.powf(value.max(1.0).log10().floor());
    let steps = [1.0, 2.0, 3.0, 4.0, 5.0, 6.0, 8.0, 10.0];
    steps
        .into_iter()
        .map(|step| step * power)
        .find(|candidate| *candidate >= value)
        .unwrap_or(10.0 * power)
}

/// Formats elapsed time as `m:ss` or `h:mm:ss`.
pub fn format_elapsed(at_us: u64) -> String {
    let seconds = at_us / 1_000_000;
    match seconds / 3_600 {
        0 => format!("{}:{:02}", seconds / 60, seconds % 60),
        hours => format!("{hours}:{:02}:{:02}", seconds / 60 % 60, seconds % 60),
    }
}

/// Formats a duration in µs, ms or s.
pub fn format_duration(us: u64) -> String {
    match us {
        0..1_000 => format!("{us} µs"),
        1_000..10_000 => format!("{:.1} ms", us as f64 / 1e3),
        10_000..1_000_000 => format!("{} ms", us / 1_000),
        1_000_000..10_000_000 => format!("{:.1} s", us as f64 / 1e6),
        _ => format!("{} s", us / 1_000_000),
    }
}

/// CSS class for a node's color.
pub fn node_class(node: u64) -> String {
    format!("n{}", node % NODE_COLOURS)
}

/// Chooses a round interval that gives about ten ticks.
fn tick_step(end_us: u64) -> u64 {
    const SECONDS: [u64; 14] = [1, 2, 5, 10, 15, 30, 60, 120, 300, 600, 900, 1_800, 3_600, 7_200];
    let min_step = end_us / 12;
    SECONDS
        .into_iter()
        .map(|seconds| seconds * 1_000_000)
        .find(|step| *step >= min_step)
        .unwrap_or(min_step)
}

/// Escapes text for HTML and SVG.
pub fn escaped(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            '&' => escaped.push_str("&amp;"),
            '<' => escaped.push_str("&lt;"),
            '>' => escaped.push_str("&gt;"),
            '"' => escaped.push_str("&quot;"),
            // Control characters are not allowed in HTML or SVG.
            control if control.is_control() && control != '\n' && control != '\t' => {
                escaped.push('\u{fffd}')
            }
            other => escaped.push(other),
        }
    }
    escaped
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn axes_have_round_numbers() {
        assert_eq!([0.0, 3.0, 12.0, 50.0, 51.0].map(round_axis_max), [1.0, 3.0, 20.0, 50.0, 60.0]);
        assert_eq!(
            [60, 600, 3_600].map(|seconds| tick_step(seconds * 1_000_000) / 1_000_000),
            [5, 60, 300]
        );
        assert_eq!(
            [5_000_000, 125_000_000, 3_725_000_000].map(format_elapsed),
            ["0:05", "2:05", "1:02:05"]
        );
    }
}
