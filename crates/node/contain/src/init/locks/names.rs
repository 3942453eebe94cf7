//! Tells the lock files in `TMPDIR` from the private temporary files that programs also lock.
//!
//! Linux does not record that a file was created with `O_EXCL`, and asking home would make every such program wait. So the name decides:
//!
//! | place | a lock file if |
//! |---|---|
//! | directly in `TMPDIR` | It is named like one. Any other file too, unless its name is generated, or .NET locks it, which locks all that it opens. |
//! | below that | It is named like one, and no directory above it has a generated name. |

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use afield_linux::Pid;
use afield_linux::proc::{self, Status};

/// Parts of the names of lock files.
const LOCK_WORDS: [&str; 4] = ["lock", ".lck", ".pid", "mutex"];
/// The prefixes of generated names whose files others may read, or that have no random part.
const GENERATED_PREFIXES: [&str; 3] = [".tmp", "pytest-of-", "hsperfdata_"];
/// Java puts a random 64-bit number into a name. Timestamps in milliseconds are as unique.
const RANDOM_DIGITS_MIN: usize = 13;
/// Every process of .NET maps one of these.
const DOTNET_MAPPINGS: [&str; 2] = ["libSystem.Native", "memfd:doublemapper"];

/// Returns whether other processes may lock the file `name`, which is relative to the job's `temporary` directory.
pub(super) fn is_lock_file(temporary: &Path, name: &Path, caller: Pid) -> bool {
    // Under such a mask, every file is only its owner's.
    let masks_all = Status::of(caller).is_ok_and(|it| it.umask().is_some_and(|mask| mask & 0o044 == 0o044));
    let is_generated = |path: &Path| {
        let is_owners = fs::metadata(temporary.join(path)).is_ok_and(|it| it.mode() & 0o077 == 0);
        looks_generated(&last_name(path), is_owners, masks_all)
    };

    let mut directories = name
        .ancestors()
        .skip(1)
        .filter(|it| !it.as_os_str().is_empty())
        .peekable();
    let lower = last_name(name).to_lowercase();
    match LOCK_WORDS.iter().any(|word| lower.contains(word)) {
        true => !directories.any(is_generated),
        false => directories.peek().is_none() && !is_generated(name) && !is_dotnet(caller),
    }
}

fn last_name(path: &Path) -> String {
    path.file_name()
        .unwrap_or_default()
        .to_string_lossy()
        .into_owned()
}

/// `mkstemp` and `mkdtemp` choose letters and digits, and give access only to the owner.
fn looks_generated(name: &str, is_owners: bool, masks_all: bool) -> bool {
    let has_number = name
        .split(|letter: char| !letter.is_ascii_digit())
        .any(|digits| digits.len() >= RANDOM_DIGITS_MIN);
    // A user's ID or a version is set apart.
    let is_mixed = |word: &str| {
        word.len() >= 6
            && word.contains(|letter: char| letter.is_ascii_alphabetic())
            && word.chars().skip(1).any(|letter| !letter.is_ascii_lowercase())
    };
    let is_random = name.split(['.', '-', '_']).any(is_mixed)
        || name
            .rsplit(['.', '-'])
            .next()
            .is_some_and(|end| end.len() >= 8 && end.parse::<u64>().is_ok());

    has_number
        || GENERATED_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
        || is_owners && (name.starts_with("tmp") || is_random && !masks_all)
}

fn is_dotnet(process: Pid) -> bool {
    let maps = proc::bytes(&format!("{process}/maps")).unwrap_or_default();
    let maps = String::from_utf8_lossy(&maps);
    DOTNET_MAPPINGS.iter().any(|name| maps.contains(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_names_are_recognized() {
        for name in [
            "tmp.k3JdP0aQzx",
            "tmpabcdefgh",
            "etilqs_9f3a1c",
            "go-build2749104412",
            "outXb3kQz",
        ] {
            assert!(looks_generated(name, true, false), "{name}");
        }
        for name in [".tmpAbCdEf", "upload8172635401928374655.tmp", "pytest-of-ann"] {
            assert!(looks_generated(name, false, false), "{name}");
        }
        for name in ["backup", "Deploy", "app-1000", "my_script.sh"] {
            assert!(!looks_generated(name, true, false), "{name}");
        }
        assert!(!looks_generated("backup2disk", false, false));
        assert!(!looks_generated("backup2disk", true, true));
    }
}
