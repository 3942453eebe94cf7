//! What programs did the last times.

use std::collections::HashMap;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::{CpuMatch, Program};

/// The fact that a program has hit a missing instruction. A fact is stored as an empty profile under a key of
/// its own, which leaves the file format unchanged.
const MISSED_INSTRUCTION: &str = "missed instruction";

/// The fact that a program shares memory or IPC objects. It holds for one subject, so not for every Python script.
const SHARES: &str = "shares";

/// First bytes of stored profiles; a change of the format changes the number.
const FORMAT: &[u8] = b"afield programs 2\n";

/// Most keys that are remembered. The least recently used ones go.
const PROFILES_MAX: usize = 8192;

/// Runs that the average looks back on, roughly.
const MEMORY_RUNS: u32 = 5;

/// CPU time of a program that was never seen. Most are short.
const UNKNOWN_CPU: Duration = Duration::from_millis(20);

/// Memory of one.
const UNKNOWN_MEMORY: u64 = 64 << 20;

/// Waits for home of a program that never ran on a node: its loader, libraries and what it reads are partly known there.
const UNKNOWN_WAITS: f32 = 30.0;

/// Bytes that it exchanges with home.
const UNKNOWN_BYTES: f32 = 500_000.0;

/// What a run of a program has used.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Use {
    /// CPU time of its own, without its children's, as it would be at home.
    pub cpu: Duration,
    /// Largest resident set, in bytes; 0 if it is not known.
    pub memory: u64,
    /// Of a run on a node: how often it waited for home, and bytes exchanged with home.
    pub home: Option<(u64, u64)>,
}

/// What the next run of a program is expected to use.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Estimate {
    /// CPU time at home.
    pub cpu: Duration,
    /// Bytes of memory.
    pub memory: u64,
    /// Waits for home on a node.
    pub waits: f64,
    /// Bytes exchanged with home.
    pub bytes: f64,
    /// Past runs that this rests on; 0: nothing is known.
    pub runs: u32,
    /// It executes other programs, as build tools do.
    pub executes: bool,
}

/// What is known of all runs of programs with one name.
#[derive(Debug, Clone, PartialEq)]
pub struct Known {
    /// The name.
    pub name: String,
    /// Runs that have ended, at home and away.
    pub runs: u32,
    /// CPU time that the next one is expected to use.
    pub cpu: Duration,
    /// Bytes of memory.
    pub memory: u64,
    /// Waits for home, and bytes exchanged with it, of runs on nodes, if there were some.
    pub home: Option<(f64, f64)>,
    /// It executes other programs.
    pub executes: bool,
}

impl Known {
    /// It stays so that the programs can be placed that it executes.
    pub fn stays_for_others(&self) -> bool {
        crate::planner::stays_for_others(self.executes, self.cpu)
    }
}

/// One key's past.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
struct Profile {
    /// The program's name, for those that are by name only.
    name: String,
    runs: u32,
    executes: bool,
    cpu_seconds: f32,
    memory: u64,
    runs_away: u32,
    waits: f32,
    bytes: f32,
    /// Count of changes when it was used last.
    used: u64,
}

/// Stored profiles cannot be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum FormatError {
    /// Another version, or no such file at all.
    #[error("not in this version's format")]
    Version,
    /// Damaged.
    #[error("damaged")]
    Damaged,
}

/// What is known of programs. Bounded.
#[derive(Debug, Clone, Default)]
pub struct Profiles {
    by_key: HashMap<u64, Profile>,
    changes: u64,
}

impl Profiles {
    /// From their stored form.
    ///
    /// # Errors
    /// They are of another version, or damaged: begin with the [default](Self::default), which is empty.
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

    /// In the form to be stored: some tens of bytes for each.
    pub fn encode(&self) -> Vec<u8> {
        let mut list: Vec<(&u64, &Profile)> = self.by_key.iter().collect();
        list.sort_unstable_by_key(|(key, _)| **key);
        let mut stored = FORMAT.to_vec();
        // Numbers and short names only, which can always be written to memory.
        stored.extend(postcard::to_allocvec(&list).unwrap_or_default());
        stored
    }

    /// Takes over what `other` knows better, as when two supervisors store what they have learned.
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

    /// How much has been learned: changes with each run.
    pub fn changes(&self) -> u64 {
        self.changes
    }

    /// What is known of programs by name, those with the most CPU time first.
    pub fn by_name(&self) -> Vec<Known> {
        let named = self.by_key.values().filter(|profile| !profile.name.is_empty());
        let mut all: Vec<Known> = named
            .map(|profile| Known {
                name: profile.name.clone(),
                runs: profile.runs,
                cpu: Duration::from_secs_f32(profile.cpu_seconds.min(1e9)),
                memory: profile.memory,
                home: (profile.runs_away > 0).then(|| (profile.waits.into(), profile.bytes.into())),
                executes: profile.executes,
            })
            .collect();
        all.sort_by(|one, other| other.cpu.cmp(&one.cpu).then_with(|| one.name.cmp(&other.name)));
        all
    }

    /// What this program is expected to use, by the most specific past there is.
    pub fn estimate(&self, program: &Program) -> Estimate {
        let keys = program.keys();
        let mut known = keys.iter().filter_map(|key| self.by_key.get(key));
        let at_home = known.clone().find(|profile| profile.runs > 0);
        let away = known.find(|profile| profile.runs_away > 0);
        Estimate {
            cpu: at_home.map_or(UNKNOWN_CPU, |profile| {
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

    /// The CPU that a node must have for this program.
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

    fn learn_fact(&mut self, key: u64) {
        self.changes += 1;
        self.by_key.entry(key).or_default().used = self.changes;
        self.shrink();
    }

    /// A run has ended.
    pub fn learn(&mut self, program: &Program, run: &Use) {
        self.change(program, |profile| {
            profile.runs = profile.runs.saturating_add(1);
            let weight = 1.0 / profile.runs.min(MEMORY_RUNS) as f32;
            profile.cpu_seconds += (run.cpu.as_secs_f32() - profile.cpu_seconds) * weight;
            // The most counts, and is forgotten slowly.
            profile.memory = run.memory.max(profile.memory - profile.memory / 16);
            match run.home {
                Some((waits, bytes)) => {
                    profile.runs_away = profile.runs_away.saturating_add(1);
                    let weight = 1.0 / profile.runs_away.min(MEMORY_RUNS) as f32;
                    profile.waits += (waits as f32 - profile.waits) * weight;
                    profile.bytes += (bytes as f32 - profile.bytes) * weight;
                }
                // What it needed from home once, a node may have by now: so it gets another try some time.
                None => {
                    profile.waits *= 0.98;
                    profile.bytes *= 0.98;
                }
            }
        });
    }

    /// It executes other programs.
    pub fn learn_executes(&mut self, program: &Program) {
        self.change(program, |profile| profile.executes = true);
    }

    /// A run has used so much and goes on: so the next ones of its kind are not short either.
    pub fn learn_at_least(&mut self, program: &Program, cpu: Duration) {
        // Who has run for so long runs as long again, as a rule.
        let least = 2.0 * cpu.as_secs_f32();
        self.change(program, |profile| {
            let weight = 1.0 / (profile.runs + 1).min(MEMORY_RUNS) as f32;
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

    /// Forgets the eighth that was not used for the longest time, if there are too many.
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

    fn run(milliseconds: u64) -> Use {
        Use {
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
    fn the_most_specific_past_counts() {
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
    fn a_run_teaches_before_it_ends() {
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
    fn what_is_kept_is_bounded() {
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
