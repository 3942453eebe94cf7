//! Load reports of machines.

use std::time::Duration;

/// Age at which a machine's load report is only half trusted. The machine's load is then estimated as halfway
/// between the reported value and the mean of all nodes.
const HALF_LIFE: Duration = Duration::from_secs(10);

/// A snapshot of a machine's load.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Load {
    /// Number of CPUs available to this home's programs.
    pub cpus: u32,
    /// Number of CPUs busy with work that this planner did not place.
    pub busy: f64,
    /// Available memory in bytes.
    pub memory_free: u64,
    /// The speed of one CPU. Only ratios between machines are meaningful.
    pub speed: f64,
    /// The largest fraction of a CPU that one program can get: 1, except in a container limited to less than
    /// one CPU.
    pub cpu_fraction: f64,
    /// The round-trip time to home. Zero for home itself.
    pub round_trip: Duration,
    /// Link bandwidth in bytes per second, if known.
    pub rate: Option<f64>,
    /// Whether the machine refuses new programs. A machine does so while it is being drained or its owner
    /// needs it.
    pub closed: bool,
}

/// Lower bound to which a reported [`cpu_fraction`](Load::cpu_fraction) is clamped, since it is used as a
/// divisor.
const CPU_FRACTION_MIN: f64 = 0.01;

impl Load {
    /// Clamps [`cpu_fraction`](Self::cpu_fraction) to a valid range, since it comes from a peer and is used
    /// as a divisor.
    pub(crate) fn checked(self) -> Self {
        let part = match self.cpu_fraction.is_nan() {
            true => 1.0,
            false => self.cpu_fraction.clamp(CPU_FRACTION_MIN, 1.0),
        };
        Self {
            cpu_fraction: part,
            ..self
        }
    }

    /// Estimates a machine's current external load from this report, in CPUs. External load is work that this
    /// planner did not place. As the report's `age` grows, the estimate shifts from the reported value
    /// towards `usual`, the load of a typical machine.
    pub(crate) fn busy_after(&self, age: Duration, usual: f64) -> f64 {
        // This runs for every node on every placement, so it must be cheap.
        let trust = HALF_LIFE.as_secs_f64() / (HALF_LIFE + age).as_secs_f64();
        self.busy * trust + usual.min(f64::from(self.cpus)) * (1.0 - trust)
    }
}
