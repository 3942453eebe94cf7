//! Tells home which command a shell is running, so that `afield explain` can report on that alone.
//!
//! Every shell with job control gives its terminal to the command. Nothing reports that, so a thread looks at intervals.

use std::io::{self, Read};
use std::time::Duration;

use afield_guests::contained::FromInit;
use afield_link::contain::Foreground;
use afield_linux::Pid;
use afield_linux::proc::{self, Stat};
use rustix::fs::OFlags;

use super::Init;

/// A command that is over sooner has hardly waited for home.
const INTERVAL: Duration = Duration::from_millis(50);

const COMMAND_BYTES_MAX: u64 = 200;

/// Returns when the shell has ended.
pub(super) fn follow(init: &Init) -> io::Result<()> {
    let mut last = None;
    while let Some(shell) = init.publishing.first() {
        let current = foreground(shell, last.as_ref());
        if current != last {
            init.report(&FromInit::Foreground(current.clone()));
            last = current;
        }
        std::thread::sleep(INTERVAL);
    }
    Ok(())
}

fn foreground(shell: Pid, last: Option<&Foreground>) -> Option<Foreground> {
    let stat = Stat::of(shell).ok()?;
    let group = stat
        .field::<Pid>(8)
        .filter(|group| stat.field(5) != Some(*group))?;

    let mut words = Vec::new();
    let file = proc::open(&format!("{group}/cmdline"), OFlags::RDONLY);
    match file.and_then(|file| file.take(COMMAND_BYTES_MAX).read_to_end(&mut words)) {
        Ok(1..) => Some(Foreground {
            group,
            command: String::from_utf8_lossy(&words)
                .replace('\0', " ")
                .trim_end()
                .to_owned(),
        }),
        // The first process of a pipeline may end before the others.
        _ => last.filter(|it| it.group == group).cloned(),
    }
}
