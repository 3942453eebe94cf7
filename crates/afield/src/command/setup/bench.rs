//! `afield bench`.

use afield_bench::{Bench, Configuration, Failure as BenchFailure};
use afield_proto::place::Place;
use afield_proto::runtime::RuntimeDir;

use crate::config::{ConfigError, Options, Settings, Target};
use crate::failure::Failure;

/// Runs the selected benchmarks and prints their results.
pub fn bench(choice: &Bench) -> Result<(), Failure> {
    crate::sys::process::set_variable(crate::project::IGNORE_VARIABLE, "true");
    afield_bench::bench(&UserSettings, choice).map_err(|failure| match failure {
        BenchFailure::Hub(error) => error.into(),
        BenchFailure::Other(message) => Failure::internal(message),
    })
}

/// Gives benchmarks access to the user's afield configuration. The configuration is loaded on demand, because
/// most benchmarks do not need it.
struct UserSettings;

impl Configuration for UserSettings {
    fn runtime(&self) -> Result<RuntimeDir, BenchFailure> {
        Ok(Settings::load(&Options::default())?.runtime())
    }

    fn node(&self, on: &str) -> Result<Option<(Place, RuntimeDir)>, BenchFailure> {
        let settings = Settings::load(&Options::default())?;
        Ok(match settings.target_of(on)? {
            Target::Node(place) => Some((place, settings.runtime())),
            _ => None,
        })
    }
}

impl From<ConfigError> for BenchFailure {
    fn from(error: ConfigError) -> Self {
        Self::Other(error.to_string())
    }
}
