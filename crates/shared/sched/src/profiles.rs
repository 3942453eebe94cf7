//! Resource usage profiles learned from earlier runs of programs.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use afield_programs::Role;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::{CpuMatch, Program};

/// Name of the flag that marks a program as needing all of home's CPU features. The flag is set when the
/// program executes an instruction that its node's CPU lacks.
const MISSED_INSTRUCTION: &str = "missed instruction";

/// Name of the flag that marks a program as sharing memory or IPC objects with other processes. The flag is
/// keyed by program name, options and first operand, so marking one Python script does not mark all others.
const SHARES: &str = "shares";

/// Name of the flag that marks a program as executing one that can run only at home. Keyed like [`SHARES`].
const EXECUTES_AT_HOME: &str = "executes at home";

/// Name of the record of a program's workers. Keyed like [`SHARES`].
const WORKERS: &str = "workers";

/// Name of the counter that records how often a program has finished at home. The scheduler keeps one such
/// counter per program name.
const HOME_RUNS: &str = "home runs";

/// Magic prefix of the file that stores programs' past resource usage. The version number in the prefix
/// changes with the file format.
const FORMAT: &[u8] = b"afield programs 2\n";

/// Maximum number of stored resource usage profiles of programs. The least recently used are evicted.
const PROFILES_MAX: usize = 8192;

/// Approximate number of recent runs that the moving averages in a program's profile cover.
const AVERAGE_WINDOW: u32 = 5;

/// Assumed CPU time of an unknown program. Most programs are short.
const UNKNOWN_CPU: Duration = Duration::from_millis(20);

/// Assumed CPU time of a compiler without recorded runs, including its descendants.
const UNKNOWN_COMPILER_CPU: Duration = Duration::from_millis(200);

/// Memory use in bytes assumed for a program that has never been measured.
const UNKNOWN_MEMORY: u64 = 64 << 20;

/// Number of round trips to home assumed for a program that has never run on a node. The estimate supposes
/// that the node has already cached some of the program's files.
const UNKNOWN_WAITS: f32 = 30.0;

/// Assumed bytes exchanged with home by a program that has never run on a node.
const UNKNOWN_BYTES: f32 = 500_000.0;

/// The resource usage of one run of a program.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct RunUsage {
    /// The CPU time that the program used, excluding its children. The scheduler scales this time to home's
    /// CPU speed before storing it.
    pub cpu: Duration,
    /// Peak resident set size in bytes, or 0 if unknown.
    pub memory: u64,
    /// For a run on a node: the number of round trips to home and the bytes exchanged.
    pub home: Option<(u64, u64)>,
}

impl RunUsage {
    /// Leaves out the traffic that has filled a node's cache with the program itself, which later runs do not repeat.
    pub(crate) fn discount_cold_cache(&mut self) {
        if let Some((waits, bytes)) = &mut self.home {
            *waits = (UNKNOWN_WAITS as u64).min(*waits);
            *bytes = (UNKNOWN_BYTES as u64).min(*bytes);
        }
    }

    /// Returns this program's resource usage combined with that of its `descendants`. CPU times are summed;
    /// for memory the larger peak is kept, since the programs ran one after another.
    pub(crate) fn with(&self, descendants: &Self) -> Self {
        Self {
            cpu: self.cpu.saturating_add(descendants.cpu),
            memory: self.memory.max(descendants.memory),
            home: self.home,
        }
    }
}

/// The expected resource usage of a program's next run.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Estimate {
    /// Expected CPU time at home's speed.
    pub cpu: Duration,
    /// Expected memory use in bytes.
    pub memory: u64,
    /// Expected number of round trips to home when run on a node.
    pub waits: f64,
    /// Number of bytes that the program is expected to exchange with home if it runs on a node.
    pub bytes: f64,
    /// Number of past runs behind the estimate, or 0 for an unknown program.
    pub runs: u32,
    /// Whether the program is expected to spawn other programs, as a build tool does.
    pub executes: bool,
}

/// A summary of all runs of programs with the same name.
#[derive(Debug, Clone, PartialEq)]
pub struct ProgramSummary {
    /// The program's name.
    pub name: String,
    /// Number of completed runs, at home and on nodes.
    pub runs: u32,
    /// Number of runs that ended at home.
    pub home_runs: u32,
    /// Number of runs that ended on a node.
    pub node_runs: u32,
    /// Expected CPU time of the program's next run.
    pub cpu: Duration,
    /// Expected memory use in bytes.
    pub memory: u64,
    /// Average round trips and bytes exchanged with home, if the program has run on a node.
    pub home: Option<(f64, f64)>,
    /// Whether the program spawns other programs.
    pub executes: bool,
}

impl ProgramSummary {
    /// Returns whether the program stays at home so that the programs it spawns can be distributed to nodes.
    pub fn is_launcher(&self) -> bool {
        crate::planner::is_launcher(self.executes, self.cpu) && !Role::CompilerDriver.includes(&self.name)
    }
}

/// The resource usage history of a set of similar program invocations.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct Profile {
    /// The program's name, if this profile covers all runs of the program. Empty in profiles that are
    /// specific to certain arguments.
    name: String,
    runs: u32,
    executes: bool,
    cpu_seconds: f32,
    memory: u64,
    remote_runs: u32,
    waits: f32,
    bytes: f32,
    /// A logical timestamp of the last update to this resource usage record. When there are too many records,
    /// those with the lowest timestamps are evicted.
    used: u64,
}

/// An error while decoding stored scheduling data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum FormatError {
    /// The stored scheduling data has another format version, or is not the expected kind of file.
    #[error("not in this version's format")]
    Version,
    /// The stored scheduling data is truncated or corrupt.
    #[error("damaged")]
    Damaged,
}

/// A bounded store of programs' resource usage histories.
#[derive(Debug, Clone, Default)]
pub struct Profiles {
    by_key: HashMap<u64, Profile>,
    changes: u64,
}

impl Profiles {
    /// Deserializes the saved records of programs' past resource usage.
    ///
    /// # Errors
    /// Fails if the data is corrupt or has another format version. Callers should then start from the empty
    /// [default](Self::default).
    pub fn decode(stored: &[u8]) -> Result<Self, FormatError> {
        let body = stored.strip_prefix(FORMAT).ok_or(FormatError::Version)?;
        let mut list: Vec<(u64, Profile)> = postcard::from_bytes(body).map_err(|_| FormatError::Damaged)?;
        let is_sound = |(_, profile): &(u64, Profile)| {
            [profile.cpu_seconds, profile.waits, profile.bytes]
                .iter()
                .all(|number| number.is_finite() && *number >= 0.0)
        };
        if !list.iter().all(is_sound) {
            return Err(FormatError::Damaged);
        }
        list.truncate(PROFILES_MAX);
        let changes = list.iter().map(|(_, profile)| profile.used).max().unwrap_or(0);
        Ok(Self {
            by_key: list.into_iter().collect(),
            changes,
        })
    }

    /// Serializes the profiles, using a few tens of bytes each.
    pub fn encode(&self) -> Vec<u8> {
        let mut list: Vec<(&u64, &Profile)> = self.by_key.iter().collect();
        list.sort_unstable_by_key(|(key, _)| **key);
        let mut stored = FORMAT.to_vec();
        // Serializing numbers and short strings to memory cannot fail.
        stored.extend(postcard::to_vec(&list).unwrap_or_default());
        stored
    }

    /// Merges the program profiles of `other` into this table.
    ///
    /// If both tables have a profile, the one based on more runs is kept; this table wins a tie. Merging is
    /// needed when two jobs save their profiles to the same file.
    pub fn merge(&mut self, other: Self) {
        for (key, theirs) in other.by_key {
            match self.by_key.get(&key) {
                Some(ours) if ours.runs >= theirs.runs => {}
                _ => drop(self.by_key.insert(key, theirs)),
            }
        }
        self.changes = self.changes.max(other.changes);
        self.shrink();
    }

    /// Returns a counter that increases whenever a program's profile is updated.
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// Returns a summary for each program name, by descending CPU time.
    pub fn by_name(&self) -> Vec<ProgramSummary> {
        let home_runs = |name: &str| {
            let key = Program::new(name.as_bytes(), &[name]).fact_key(HOME_RUNS);
            self.by_key.get(&key).map_or(0, |counter| counter.runs)
        };
        let named = self.by_key.values().filter(|profile| !profile.name.is_empty());
        let mut all: Vec<ProgramSummary> = named
            .map(|profile| ProgramSummary {
                name: profile.name.clone(),
                runs: profile.runs,
                home_runs: home_runs(&profile.name),
                node_runs: profile.remote_runs,
                cpu: Duration::from_secs_f32(profile.cpu_seconds.min(1e9)),
                memory: profile.memory,
                home: (profile.remote_runs > 0).then(|| (profile.waits.into(), profile.bytes.into())),
                executes: profile.executes,
            })
            .collect();
        all.sort_by(|one, other| other.cpu.cmp(&one.cpu).then_with(|| one.name.cmp(&other.name)));
        // A driver may have one profile with its descendants and one without.
        let mut names = HashSet::new();
        all.retain(|summary| names.insert(summary.name.clone()));
        all
    }

    /// Estimates a program's resource usage from its past runs. The runs with the most similar command line
    /// are used. A program with no recorded runs gets default values.
    pub fn estimate(&self, program: &Program) -> Estimate {
        let keys = program.keys();
        let mut known = keys.iter().filter_map(|key| self.by_key.get(key));
        let at_home = known.clone().find(|profile| profile.runs > 0);
        let away = known.find(|profile| profile.remote_runs > 0);
        let unknown_cpu = if program.is_driver {
            UNKNOWN_COMPILER_CPU
        } else {
            UNKNOWN_CPU
        };
        Estimate {
            cpu: at_home.map_or(unknown_cpu, |profile| {
                Duration::from_secs_f32(profile.cpu_seconds.min(1e9))
            }),
            memory: at_home
                .map(|profile| profile.memory)
                .filter(|&bytes| bytes > 0)
                .unwrap_or(UNKNOWN_MEMORY),
            waits: away.map_or(UNKNOWN_WAITS, |profile| profile.waits).into(),
            bytes: away.map_or(UNKNOWN_BYTES, |profile| profile.bytes).into(),
            runs: at_home.map_or(0, |profile| profile.runs),
            executes: keys
                .iter()
                .find_map(|key| self.by_key.get(key))
                .is_some_and(|profile| profile.executes),
        }
    }

    pub(crate) fn has_run_on_node(&self, program: &Program) -> bool {
        let keys = program.keys();
        keys.iter()
            .filter_map(|key| self.by_key.get(key))
            .any(|profile| profile.remote_runs > 0)
    }

    /// Returns how closely a node's CPU must match home's to run this program.
    pub(crate) fn required_cpu(&self, program: &Program) -> CpuMatch {
        match self.by_key.contains_key(&program.fact_key(MISSED_INSTRUCTION)) {
            true => program.cpu.max(CpuMatch::Superset),
            false => program.cpu,
        }
    }

    /// Records that programs with this name need all of home's CPU features.
    pub(crate) fn learn_missed_instruction(&mut self, program: &Program) {
        self.learn_fact(program.fact_key(MISSED_INSTRUCTION));
    }

    pub(crate) fn shares(&self, program: &Program) -> bool {
        self.by_key.contains_key(&program.subject_fact_key(SHARES))
    }

    pub(crate) fn learn_shares(&mut self, program: &Program) {
        self.learn_fact(program.subject_fact_key(SHARES));
    }

    pub(crate) fn executes_at_home(&self, program: &Program) -> bool {
        self.by_key
            .contains_key(&program.subject_fact_key(EXECUTES_AT_HOME))
    }

    pub(crate) fn learn_executes_at_home(&mut self, program: &Program) {
        self.learn_fact(program.subject_fact_key(EXECUTES_AT_HOME));
    }

    /// Returns the CPU time that this command's workers have used on average, or zero if it has had none.
    pub(crate) fn worker_cpu(&self, program: &Program) -> Duration {
        let profile = self.by_key.get(&program.subject_fact_key(WORKERS));
        Duration::from_secs_f32(profile.map_or(0.0, |profile| profile.cpu_seconds.min(1e9)))
    }

    /// Records the CPU time of a worker that has ended.
    pub(crate) fn learn_worker(&mut self, program: &Program, cpu: Duration) {
        let key = program.subject_fact_key(WORKERS);
        let profile = self.by_key.entry(key).or_default();
        profile.runs = profile.runs.saturating_add(1);
        profile.cpu_seconds +=
            (cpu.as_secs_f32() - profile.cpu_seconds) / profile.runs.min(AVERAGE_WINDOW) as f32;
        self.learn_fact(key);
    }

    fn learn_fact(&mut self, key: u64) {
        self.changes += 1;
        self.by_key.entry(key).or_default().used = self.changes;
        self.shrink();
    }

    /// Adds a completed run to a program's resource usage history. If the program ran at home, its count of
    /// runs at home is also incremented.
    pub fn learn(&mut self, program: &Program, run: &RunUsage) {
        if run.home.is_none() {
            let counter = self.by_key.entry(program.fact_key(HOME_RUNS)).or_default();
            (counter.runs, counter.used) = (counter.runs.saturating_add(1), self.changes + 1);
        }
        self.learn_usage(program, run);
    }

    /// Updates a program's average resource usage with the measurements from a completed run.
    pub(crate) fn learn_usage(&mut self, program: &Program, run: &RunUsage) {
        self.change(program, |profile| {
            profile.runs = profile.runs.saturating_add(1);
            let weight = 1.0 / profile.runs.min(AVERAGE_WINDOW) as f32;
            profile.cpu_seconds += (run.cpu.as_secs_f32() - profile.cpu_seconds) * weight;
            // Track the peak, decaying it slowly.
            profile.memory = run.memory.max(profile.memory - profile.memory / 16);
            match run.home {
                Some((waits, bytes)) => {
                    profile.remote_runs = profile.remote_runs.saturating_add(1);
                    let weight = 1.0 / profile.remote_runs.min(AVERAGE_WINDOW) as f32;
                    profile.waits += (waits as f32 - profile.waits) * weight;
                    profile.bytes += (bytes as f32 - profile.bytes) * weight;
                }
                // Decay the remote overhead so that a node is eventually retried: it may have cached the
                // files by now.
                None => {
                    profile.waits *= 0.98;
                    profile.bytes *= 0.98;
                }
            }
        });
    }

    /// Records that a program spawns other programs.
    pub fn learn_executes(&mut self, program: &Program) {
        self.change(program, |profile| profile.executes = true);
    }

    /// Raises a program's expected CPU time while the program is still running. `cpu` is the time used so
    /// far, and the run is assumed to be half done.
    pub fn learn_at_least(&mut self, program: &Program, cpu: Duration) {
        // Assume that the program will run as long again.
        let least = 2.0 * cpu.as_secs_f32();
        self.change(program, |profile| {
            let weight = 1.0 / (profile.runs + 1).min(AVERAGE_WINDOW) as f32;
            profile.cpu_seconds += (least - profile.cpu_seconds).max(0.0) * weight;
            profile.runs = profile.runs.max(1);
        });
    }

    fn change(&mut self, program: &Program, change: impl Fn(&mut Profile)) {
        self.changes += 1;
        let keys = program.keys();
        for key in keys {
            let profile = self.by_key.entry(key).or_default();
            profile.used = self.changes;
            change(profile);
        }
        if let Some(by_name) = self.by_key.get_mut(&keys[keys.len() - 1])
            && by_name.name.is_empty()
        {
            by_name.name = program.name().to_owned();
        }
        self.shrink();
    }

    /// Limits the number of stored profiles of programs' past runs. If there are more than `PROFILES_MAX`,
    /// evicts the least recently used eighth.
    fn shrink(&mut self) {
        if self.by_key.len() <= PROFILES_MAX {
            return;
        }
        let mut uses: Vec<u64> = self.by_key.values().map(|profile| profile.used).collect();
        let (_, &mut limit, _) = uses.select_nth_unstable(PROFILES_MAX / 8);
        self.by_key.retain(|_, profile| profile.used > limit);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(milliseconds: u64) -> RunUsage {
        RunUsage {
            cpu: Duration::from_millis(milliseconds),
            memory: 1 << 20,
            home: None,
        }
    }

    fn program(line: &str) -> Program {
        let words: Vec<&str> = line.split(' ').collect();
        Program::new(words[0].as_bytes(), &words)
    }

    #[test]
    fn most_specific_profile_wins() {
        let mut profiles = Profiles::default();
        assert_eq!(profiles.estimate(&program("cc -c a.c")).runs, 0);
        profiles.learn(&program("cc -c a.c"), &run(2000));
        profiles.learn(&program("cc -c b.c"), &run(1000));
        profiles.learn(&program("cc --version"), &run(1));
        let expected = |line| profiles.estimate(&program(line)).cpu.as_secs_f32();
        assert_eq!(expected("cc -c a.c"), 2.0);
        assert_eq!(expected("cc -c new.c"), 1.5);
        assert_eq!(expected("cc --version"), 0.001);
        assert!((1.0..1.001).contains(&expected("cc -E new.c")));
        let [cc] = &profiles.by_name()[..] else {
            panic!("{:?}", profiles.by_name());
        };
        assert_eq!((cc.name.as_str(), cc.runs, cc.home), ("cc", 3, None));
    }

    #[test]
    fn running_programs_update_profiles() {
        let mut profiles = Profiles::default();
        profiles.learn_at_least(&program("cc1 a.c"), Duration::from_millis(50));
        assert_eq!(profiles.estimate(&program("cc1 b.c")).cpu.as_millis(), 100);
        profiles.learn_at_least(&program("cc1 a.c"), Duration::from_millis(100));
        assert!(profiles.estimate(&program("cc1 b.c")).cpu >= Duration::from_millis(150));
    }

    #[test]
    fn stored_profiles_are_read_back() {
        let mut profiles = Profiles::default();
        profiles.learn(&program("cc -c a.c"), &run(2000));
        let stored = profiles.encode();
        let again = Profiles::decode(&stored).unwrap();
        assert_eq!(
            again.estimate(&program("cc -c a.c")),
            profiles.estimate(&program("cc -c a.c"))
        );
        assert_eq!(again.encode(), stored);
        assert_eq!(
            Profiles::decode(b"something else").unwrap_err(),
            FormatError::Version
        );
        for length in FORMAT.len()..stored.len() {
            assert_eq!(
                Profiles::decode(&stored[..length]).unwrap_err(),
                FormatError::Damaged
            );
        }
    }

    #[test]
    fn retained_state_is_bounded() {
        let mut profiles = Profiles::default();
        for number in 0..2 * PROFILES_MAX {
            profiles.learn(&program(&format!("tool{number} x")), &run(1));
            assert!(profiles.by_key.len() <= PROFILES_MAX);
        }
        let last = format!("tool{} x", 2 * PROFILES_MAX - 1);
        assert_eq!(profiles.estimate(&program(&last)).runs, 1);
        assert_eq!(profiles.estimate(&program("tool0 x")).runs, 0);
    }
}
