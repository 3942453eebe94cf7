//! Benchmark results, each with its baselines, and their formatting.

use std::io::{self, Write};

use serde::Serialize;

use crate::Name;

/// The unit of a measured value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Unit {
    /// Nanoseconds per operation; lower is better.
    Nanoseconds,
    /// Operations per second; higher is better.
    PerSecond,
    /// Bytes per second; higher is better.
    BytesPerSecond,
}

impl Unit {
    fn show(self, value: f64) -> String {
        let steps: [(f64, &str); 4] = match self {
            Self::Nanoseconds => [(1e0, "ns"), (1e3, "µs"), (1e6, "ms"), (1e9, "s")],
            Self::PerSecond => [(1e0, "/s"), (1e3, "k/s"), (1e6, "M/s"), (1e9, "G/s")],
            Self::BytesPerSecond => [(1e0, "B/s"), (1e3, "kB/s"), (1e6, "MB/s"), (1e9, "GB/s")],
        };
        let reached = steps.iter().rfind(|(step, _)| value >= *step);
        let (step, unit) = reached.unwrap_or(&steps[0]);
        // Fractions of the smallest unit are not meaningful.
        let digits = if *step > 1.0 { 2 } else { 0 };
        format!("{:.digits$} {unit}", value / step)
    }
}

/// Returns the minimum and the maximum.
pub fn range(values: &[f64]) -> (f64, f64) {
    let extend = |(least, most): (f64, f64), &value| (least.min(value), most.max(value));
    values.iter().fold((f64::INFINITY, f64::NEG_INFINITY), extend)
}

/// A baseline that afield is compared with.
#[derive(Debug, Serialize)]
struct Baseline {
    what: &'static str,
    /// Median of the baseline's measurements.
    value: f64,
    /// Median of the per-run ratios of afield to this baseline.
    ratio: f64,
    /// Minimum and maximum of the per-run ratios.
    ratio_range: (f64, f64),
}

/// The result of one benchmark, with its baselines.
#[derive(Debug, Serialize)]
pub struct Figure {
    name: Name,
    unit: Unit,
    /// Median of the measurements under afield.
    afield: f64,
    floors: Vec<Baseline>,
}

impl Figure {
    /// Computes a benchmark's medians, and afield's ratio to each baseline. `floors` names the baselines.
    /// Each entry of `runs` holds one measurement per baseline, in that order, followed by afield's
    /// measurement.
    pub fn new(name: Name, floors: &[&'static str], runs: &[Vec<f64>]) -> Self {
        let column = |index: usize| runs.iter().map(move |run| run[index]);
        let afield = || column(floors.len());
        Self {
            name,
            unit: name.unit(),
            afield: median(afield().collect()),
            floors: floors
                .iter()
                .enumerate()
                .map(|(index, what)| {
                    let ratios: Vec<f64> = afield()
                        .zip(column(index))
                        .map(|(away, floor)| away / floor)
                        .collect();
                    Baseline {
                        what,
                        value: median(column(index).collect()),
                        ratio_range: range(&ratios),
                        ratio: median(ratios),
                    }
                })
                .collect(),
        }
    }

    /// Writes the header of the result table.
    pub fn write_head(to: &mut impl Write) -> io::Result<()> {
        writeln!(
            to,
            "{:<11} {:>14} {:>14} {:>8}  {:<17} floor",
            "", "floor", "afield", "ratio", "range"
        )
    }

    /// Writes one table row per baseline.
    pub fn write(&self, to: &mut impl Write) -> io::Result<()> {
        for floor in &self.floors {
            writeln!(
                to,
                "{:<11} {:>14} {:>14} {:>8.2}  {:>7.2} – {:<7.2} {}",
                self.name.text(),
                self.unit.show(floor.value),
                self.unit.show(self.afield),
                floor.ratio,
                floor.ratio_range.0,
                floor.ratio_range.1,
                floor.what,
            )?;
        }
        Ok(())
    }
}

/// Returns the median of `values`.
pub fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    let middle = values.len() / 2;
    if values.len() % 2 == 1 {
        values[middle]
    } else {
        f64::midpoint(values[middle - 1], values[middle])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn medians() {
        assert_eq!(median(vec![3.0, 1.0, 2.0]), 2.0);
        assert_eq!(median(vec![4.0, 1.0, 2.0, 3.0]), 2.5);
    }

    #[test]
    fn values_choose_their_unit() {
        assert_eq!(Unit::Nanoseconds.show(250.0), "250 ns");
        assert_eq!(Unit::Nanoseconds.show(2500.0), "2.50 µs");
        assert_eq!(Unit::Nanoseconds.show(2_500_000.0), "2.50 ms");
        assert_eq!(Unit::PerSecond.show(0.4), "0 /s");
        assert_eq!(Unit::PerSecond.show(12_345.0), "12.35 k/s");
        assert_eq!(Unit::BytesPerSecond.show(1.5e9), "1.50 GB/s");
    }

    #[test]
    fn ratios_are_computed_pairwise() {
        let runs = [vec![10.0, 20.0, 5.0], vec![40.0, 80.0, 20.0], vec![2.0, 8.0, 2.0]];
        let figure = Figure::new(Name::Requests, Name::Requests.baselines(), &runs);
        assert_eq!(figure.afield, 5.0);
        let ratios: Vec<_> = figure
            .floors
            .iter()
            .map(|floor| (floor.value, floor.ratio))
            .collect();
        assert_eq!(ratios, [(10.0, 0.5), (20.0, 0.25)]);
        assert_eq!(figure.floors[0].ratio_range, (0.5, 1.0));
    }
}
