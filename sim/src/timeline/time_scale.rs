//! A time axis that leaves out idle periods, so that short events stay visible in a long run.

/// A span without events that is longer than this is cut out. In seconds.
const QUIET_MAX: f64 = 3.0;
/// How much of a quiet span is shown before and after the cut. In seconds.
const SHOWN_AROUND: f64 = 0.8;
/// Width of a cut in pixels.
const CUT_WIDTH: f64 = 26.0;

/// Converts times to horizontal positions.
#[derive(Clone, Debug)]
pub(super) struct TimeScale {
    parts: Vec<Part>,
    pixels_per_second: f64,
}

/// A span that is drawn without a cut, and the position of its beginning.
#[derive(Clone, Copy, Debug)]
struct Part {
    from: f64,
    until: f64,
    x: f64,
}

impl TimeScale {
    /// A scale of this width for the span from `from` to `until`, with events at these times.
    pub(super) fn new((from, until): (f64, f64), events: &[f64], width: f64) -> Self {
        let mut times: Vec<f64> =
            events.iter().copied().filter(|at| (from..=until).contains(at)).collect();
        times.extend([from, until]);
        times.sort_by(f64::total_cmp);
        let mut parts = vec![Part { from, until, x: 0.0 }];
        for pair in times.windows(2) {
            if pair[1] - pair[0] > QUIET_MAX {
                let last = parts.last_mut().expect("there is a first part");
                last.until = pair[0] + SHOWN_AROUND;
                parts.push(Part { from: pair[1] - SHOWN_AROUND, until, x: 0.0 });
            }
        }
        let shown: f64 = parts.iter().map(|part| part.until - part.from).sum();
        let cuts = (parts.len() - 1) as f64 * CUT_WIDTH;
        let pixels_per_second = (width - cuts) / shown.max(0.001);
        let mut x = 0.0;
        for part in &mut parts {
            part.x = x;
            x += (part.until - part.from) * pixels_per_second + CUT_WIDTH;
        }
        Self { parts, pixels_per_second }
    }

    /// The position of a time. A time that is cut out has the position of the cut.
    pub(super) fn x(&self, at: f64) -> f64 {
        let next = self.parts.iter().position(|part| at <= part.until);
        let part = next.map_or(self.parts[self.parts.len() - 1], |index| self.parts[index]);
        let before = if next == Some(0) { 0.0 } else { CUT_WIDTH / 2.0 };
        if at < part.from {
            return part.x - before;
        }
        part.x + (at.min(part.until) - part.from) * self.pixels_per_second
    }

    /// Whether a time is shown, and not cut out.
    pub(super) fn shows(&self, at: f64) -> bool {
        self.parts.iter().any(|part| (part.from..=part.until).contains(&at))
    }

    pub(super) fn cuts(&self) -> impl Iterator<Item = f64> + '_ {
        self.parts.iter().skip(1).map(|part| part.x - CUT_WIDTH / 2.0)
    }

    /// Times for the labels of the axis: full seconds that are shown, with enough room for each.
    pub(super) fn ticks(&self) -> Vec<f64> {
        const ROOM: f64 = 60.0;
        let steps = [0.5, 1.0, 2.0, 5.0, 10.0, 20.0, 60.0];
        let fits = |step: &f64| step * self.pixels_per_second >= ROOM;
        let step = steps.into_iter().find(fits).unwrap_or(60.0);
        let mut ticks = Vec::new();
        for part in &self.parts {
            let mut number = (part.from / step).ceil();
            while number * step <= part.until {
                // A negative zero would be printed as `-0`.
                ticks.push(number * step + 0.0);
                number += 1.0;
            }
        }
        ticks
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_quiet_span_is_cut_out() {
        let scale = TimeScale::new((8.0, 32.0), &[10.0, 11.0, 30.0], 526.0);
        // Shown are 8.0 to 11.8 and 29.2 to 32.0: 6.6 seconds in 500 pixels.
        let rounded = |at: f64| scale.x(at).round();
        assert_eq!([8.0, 11.8, 29.2, 32.0].map(rounded), [0.0, 288.0, 314.0, 526.0]);
        assert_eq!(rounded(20.0), 301.0, "a hidden time is at the cut");
        assert!(scale.shows(11.5) && !scale.shows(20.0));
        assert_eq!(scale.cuts().map(f64::round).collect::<Vec<f64>>(), [301.0]);
        assert_eq!(scale.ticks(), [8.0, 9.0, 10.0, 11.0, 30.0, 31.0, 32.0]);
    }

    #[test]
    fn a_run_without_quiet_spans_has_no_cuts() {
        let scale = TimeScale::new((0.0, 4.0), &[1.0, 2.0, 3.0], 400.0);
        assert_eq!(scale.cuts().count(), 0);
        assert_eq!([0.0, 1.0, 4.0].map(|at| scale.x(at)), [0.0, 100.0, 400.0]);
    }
}
