//! Adds `-jN` to the arguments of GNU parallel, which counts CPUs by reading files.
//!
//! The variable `PARALLEL` would override the user's configuration, and would also reach `sem`, which is a mutex by
//! default.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::{fs, io};

use afield_image::initial_stack::{Entry, InitialStack};
use afield_linux::{Pid, proc};

/// The short options that set the number of jobs, change its default, or name a profile that may do so.
const LETTERS: [char; 4] = ['j', 'P', 'J', 'S'];

/// The prefixes of such long options.
const PREFIXES: &str = "jobs max-p maxp prof ssh slf sem st fg bg id wait tty tee use shebang hashbang embed";

/// Common options without a value. Any other option may take the next word.
const FLAG_LETTERS: &[u8] = b"0kmpqrtuvxX";
const FLAGS: &str = "bar dry-run dryrun eta files group keep-order keeporder lb line-buffer linebuffer no-notice \
                     no-run-if-empty null pipe pipe-part pipepart plus progress quote resume resume-failed shuf tag \
                     ungroup verbose will-cite xargs";

/// The configuration files, below the directories that a variable lists.
const FILES: [(&str, &str); 6] = [
    ("PARALLEL_HOME", "config"),
    ("XDG_CONFIG_HOME", "parallel/config"),
    ("XDG_CONFIG_DIRS", "parallel/config"),
    ("HOME", ".config/parallel/config"),
    ("HOME", ".parallel/config"),
    ("HOME", ".parallelrc"),
];

/// Gives `count` to a process that is stopped after executing `script`, unless the user may have chosen a number.
pub fn set_default(pid: Pid, script: &[u8], count: u32) -> io::Result<()> {
    let line = proc::bytes(&format!("{pid}/cmdline"))?;
    let words: Vec<_> = line.split(|byte| *byte == 0).collect();
    let directory = format!("/proc/{pid}/cwd");
    let resolve = |path: &[u8]| Path::new(&directory).join(OsStr::from_bytes(path));

    // Other programs have the same name. The interpreter precedes the script.
    let Some(position @ 1..) = words.iter().position(|word| *word == script) else {
        return Ok(());
    };
    if !String::from_utf8_lossy(&fs::read(resolve(script))?).contains("$Global::progname") {
        return Ok(());
    }

    let mut files = vec![resolve(b"/etc/parallel/config")];
    for (variable, name) in FILES {
        if let Some(list) = proc::variable(pid, variable) {
            files.extend(
                list.split(|byte| *byte == b':')
                    .map(|path| resolve(path).join(name)),
            );
        }
    }
    let mut texts = files
        .iter()
        .filter(|file| file.is_file())
        .map(fs::read)
        .collect::<io::Result<Vec<_>>>()?;
    texts.extend(
        ["PARALLEL", "PARALLEL_CSH"]
            .into_iter()
            .filter_map(|name| proc::variable(pid, name)),
    );
    texts.extend(own_options(&words[position + 1..]).map(<[u8]>::to_vec));

    if String::from_utf8_lossy(&texts.join(&b' '))
        .split_whitespace()
        .any(may_set_jobs)
    {
        return Ok(());
    }

    let mut stack = InitialStack::read(pid)?;
    let index = stack.arguments.len().min(position + 1);
    stack
        .arguments
        .insert(index, Entry::New(format!("-j{count}").into()));
    stack.write()
}

/// Returns the options that may precede the command. Later ones are the command's.
fn own_options<'a>(arguments: &[&'a [u8]]) -> impl Iterator<Item = &'a [u8]> {
    let mut may_be_value = false;
    let before_command = arguments.iter().copied().take_while(move |&word| {
        let takes_value = match word {
            b"--" | [b':', b':', b':', ..] => return false,
            [b'-', b'-', long @ ..] => {
                !long.contains(&b'=') && !FLAGS.split(' ').any(|flag| flag.as_bytes() == long)
            }
            [b'-', letters @ ..] => !letters.iter().all(|letter| FLAG_LETTERS.contains(letter)),
            _ => return std::mem::take(&mut may_be_value),
        };
        may_be_value = takes_value;
        true
    });
    before_command.filter(|word| word.starts_with(b"-"))
}

fn may_set_jobs(word: &str) -> bool {
    let word = word.trim_start_matches(['"', '\'']);
    match word.strip_prefix("--") {
        Some(long) => PREFIXES
            .split(' ')
            .any(|prefix| long.to_lowercase().starts_with(prefix)),
        None => word.starts_with('-') && word.contains(LETTERS),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_commands_options_are_not_parallels() {
        let sets_jobs = |line: &str| {
            let words: Vec<_> = line.split(' ').map(str::as_bytes).collect();
            own_options(&words).any(|word| may_set_jobs(&String::from_utf8_lossy(word)))
        };
        for line in [
            "cc -fPIC",
            "-kv java -jar",
            "--bar x --stable",
            "--halt 1 cc -fPIC",
            "-n1 ::: -j",
            "--a=b x -j",
        ] {
            assert!(!sets_jobs(line), "{line}");
        }
        for line in [
            "-j2 x",
            "-k --jobs 2 x",
            "--halt 1 -P 2 x",
            "-I @ -kj2 x",
            "--unknown x -j2",
        ] {
            assert!(sets_jobs(line), "{line}");
        }
    }
}
