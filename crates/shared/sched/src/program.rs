//! Derives the keys that match a program invocation to comparable past runs.

use crate::FileUse;

/// Maximum number of command-line arguments considered when matching a program to its past runs.
const ARGUMENTS_MAX: usize = 64;

/// Length to which program names are truncated.
const NAME_BYTES_MAX: usize = 32;

/// Number of keys by which a command is matched to past runs. The most specific key covers the program's
/// name, options and first operand. The least specific covers only the name. Each run's resource usage is
/// recorded under every key.
pub(crate) const LEVELS: usize = 3;

/// The planner's identity for a program invocation: its name and three keys, from most to least specific.
///
/// | key | equal for invocations with |
/// |---|---|
/// | subject | the same name, options and first operand (`cc1 … parser.c`, `python3 build.py`) |
/// | kind | the same name, option letters and operand suffixes (`gcc -c -O -o … .c`) |
/// | name | the same name |
///
/// Option values are ignored (`-Ifoo` counts as `-I`, `--color=auto` as `--color`), so that all compilations
/// in a project have the same kind.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Program {
    name: String,
    keys: [u64; LEVELS],
    /// Hash of the program's name, options and first operand. Digits in the operand are ignored, because
    /// worker processes are often passed pids and descriptor numbers, which vary between runs.
    pattern: u64,
    /// How closely a node's CPU must match home's to run this program. The output of `cc -march=native`, for
    /// example, depends on the CPU.
    pub(crate) cpu: CpuMatch,
    /// Whether the program is a compiler that translates source files.
    pub is_compiler: bool,
    /// The files that the command line names.
    pub files: FileUse,
    /// Whether the program and its descendants are treated as one unit, as for `cc`. If so, the program's
    /// recorded resource usage includes that of the descendants.
    pub(crate) is_driver: bool,
}

/// How closely a machine's CPU matches home's, ordered from worst to best. Also used for the minimum match
/// that a program requires.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize,
)]
pub enum CpuMatch {
    /// The machine's CPU may lack features that home's CPU has.
    Other,
    /// The machine's CPU has every feature that home's CPU has.
    Superset,
    /// The CPU has the same model and features as home's.
    #[default]
    Same,
}

impl Program {
    /// Computes the keys that match a run of the program at `path` to its past runs. `arguments` includes
    /// `argv[0]`.
    pub fn new<Word: AsRef<[u8]>>(path: &[u8], arguments: &[Word]) -> Self {
        let name = base_name(path);
        let name = &name[..name.len().min(NAME_BYTES_MAX)];
        let by_name = Key::new().word(name);
        // Use order-independent sets, because build tools reorder arguments.
        let (mut options, mut suffixes, mut subject) = (0u64, 0u64, None);
        let mut all_operands = false;
        for word in arguments.iter().skip(1).take(ARGUMENTS_MAX).map(AsRef::as_ref) {
            match word {
                b"--" => all_operands = true,
                [b'-', b'-', long @ ..] if !all_operands => {
                    let long = long.split(|&byte| byte == b'=').next().unwrap_or_default();
                    options |= bit(Key::new().word(long).0);
                }
                [b'-', letter, ..] if !all_operands => options |= bit(u64::from(*letter)),
                operand => {
                    let operand = base_name(operand);
                    suffixes |= bit(Key::new().word(suffix(operand)).0);
                    subject.get_or_insert(operand);
                }
            }
        }
        let kind = by_name.number(options).number(suffixes);
        let mut letters = subject.unwrap_or_default().to_vec();
        letters.retain(|byte| !byte.is_ascii_digit());
        // Go's compiler always has the same first operand, `_pkg_.a`, and gets the package's name with `-p`.
        let mut words = arguments.iter().map(AsRef::as_ref);
        let package = (name == b"compile" && words.any(|word| word == b"-p")).then(|| words.next());
        let subject = kind.word(package.flatten().or(subject).unwrap_or_default());
        Self {
            name: String::from_utf8_lossy(name).into_owned(),
            keys: [subject.0, kind.0, by_name.0],
            pattern: by_name.number(options).word(&letters).0,
            cpu: CpuMatch::Other,
            is_compiler: false,
            files: FileUse::default(),
            is_driver: false,
        }
    }

    /// Restricts the program to machines with home's CPU, because its output depends on the CPU.
    pub fn require_home_cpu(&mut self) {
        self.cpu = CpuMatch::Same;
    }

    /// Returns the key under which the scheduler stores this program's flag or counter named `fact`. Programs
    /// with the same name get the same key.
    pub(crate) fn fact_key(&self, fact: &str) -> u64 {
        Key(self.keys[LEVELS - 1]).word(fact.as_bytes()).0
    }

    /// Returns the key under which the scheduler stores a flag about this command line. `fact` names the
    /// flag; for example, "shares" marks commands that share memory.
    ///
    /// Command lines get the same key if their program name, options and first operand match, ignoring digits
    /// in the operand.
    pub(crate) fn subject_fact_key(&self, fact: &str) -> u64 {
        Key(self.pattern).word(fact.as_bytes()).0
    }

    /// Returns the last component of the program's path.
    pub fn name(&self) -> &str {
        &self.name
    }

    pub(crate) fn keys(&self) -> [u64; LEVELS] {
        match self.is_driver {
            true => self.keys.map(|key| Key(key).word(b"driver").0),
            false => self.keys,
        }
    }

    /// Returns a hash of the program's name, option letters and operands' file extensions. Similar command
    /// lines, such as all compilations in a project, have the same hash.
    pub(crate) fn kind(&self) -> u64 {
        self.keys[1]
    }
}

fn base_name(path: &[u8]) -> &[u8] {
    path.rsplit(|&byte| byte == b'/').next().unwrap_or_default()
}

/// Returns the file name's extension including the dot, or an empty slice if it has none.
fn suffix(name: &[u8]) -> &[u8] {
    match name.iter().rposition(|&byte| byte == b'.') {
        Some(dot) if dot > 0 => &name[dot..],
        _ => &[],
    }
}

fn bit(number: u64) -> u64 {
    1 << (number % 64)
}

/// An FNV-1a hash that identifies a program, path or node. These hashes are stored on disk, so they must be
/// stable across releases.
#[derive(Clone, Copy)]
pub(crate) struct Key(pub(crate) u64);

impl Key {
    pub(crate) fn new() -> Self {
        Self(0xcbf2_9ce4_8422_2325)
    }

    pub(crate) fn word(self, word: &[u8]) -> Self {
        // Hash a terminator too, so that "a", "bc" differs from "ab", "c".
        word.iter().chain([&0]).fold(self, |key, &byte| {
            Self((key.0 ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3))
        })
    }

    fn number(self, number: u64) -> Self {
        self.word(&number.to_le_bytes())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(line: &str) -> [u64; LEVELS] {
        let words: Vec<&str> = line.split(' ').collect();
        Program::new(words[0].as_bytes(), &words).keys()
    }

    #[test]
    fn compilations_of_a_project_are_of_one_kind() {
        let first = keys("/usr/bin/gcc -Iinclude -O2 -c -o a.o a.c");
        let second = keys("gcc -c -O3 -Isrc -Ilib b.c -o b.o");
        assert_eq!(first[1..], second[1..]);
        assert_ne!(first[0], second[0]);
        for other in ["gcc --version", "gcc -o program a.o b.o", "gcc -E a.c"] {
            assert_ne!(keys(other)[1], first[1], "{other}");
            assert_eq!(keys(other)[2], first[2], "{other}");
        }
    }

    #[test]
    fn interpreters_are_told_apart_by_their_scripts() {
        assert_ne!(keys("python3 build.py")[0], keys("python3 test.py")[0]);
        assert_eq!(keys("python3 build.py -v")[2], keys("python3")[2]);
    }

    #[test]
    fn facts_hold_for_workers_with_other_descriptors() {
        let key = |code| Program::new(b"python3", &["python3", "-c", code]).subject_fact_key("fact");
        assert_eq!(key("spawn.main(7)"), key("spawn.main(12)"));
        assert_ne!(key("spawn.main(7)"), key("print(7)"));
    }

    #[test]
    fn stored_keys_stay_valid() {
        assert_eq!(
            Program::new(b"/bin/ls", &["ls"]).keys()[2],
            Key::new().word(b"ls").0
        );
        assert_eq!(Key::new().word(b"ls").0, 0x1294_cc19_1de9_b838);
    }
}
