//! Options for taking and restoring checkpoints.

use std::path::PathBuf;
use std::time::Duration;

use afield_linux::Pid;
use clap::Args;

#[derive(Debug, Args)]
#[command(
    after_help = "The process pauses briefly and continues. Anything that `afield restore` will not bring back is\n\
                  named on standard error. The file contains the process's memory, including any secrets."
)]
pub struct Checkpoint {
    /// Process to save with its descendants; need not be started by afield
    pub pid: Pid,
    /// Leave out its descendants
    #[arg(long, conflicts_with = "exit")]
    pub no_tree: bool,
    /// File to write [default: NAME-PID.checkpoint]
    #[arg(short, long, value_name = "FILE")]
    pub output: Option<PathBuf>,
    /// Kill the saved processes once the file is on disk
    #[arg(long)]
    pub exit: bool,
}

#[derive(Debug, Args)]
#[command(
    after_help = "Files return to their state at the checkpoint where that is certain; removed bytes are saved.\n\
                  Standard streams that were terminals or pipes become this command's.\n\
                  Exit status: the restored process's; 125 if afield itself fails."
)]
pub struct Restore {
    /// File written by `afield checkpoint` or --checkpoint-every
    pub file: PathBuf,
    /// `home`, `embedded`, a trusted node, or ssh://HOST
    #[arg(long, value_name = "NODE", default_value = "home")]
    pub on: String,
    /// Show what would happen to files, and restore nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Continue with the files as they are, even if they have changed
    #[arg(long)]
    pub keep_files: bool,
    /// Fail instead of warning if the process cannot have its former pid
    #[arg(long)]
    pub keep_pids: bool,
    /// Give a single process the pid of this command, and use no namespaces
    #[arg(long, conflicts_with = "keep_pids")]
    pub new_pid: bool,
    /// Accept an older CPU, new device numbers or epoll copies
    #[arg(long)]
    pub force: bool,
    #[command(flatten)]
    pub periodic: Periodic,
}

#[derive(Debug, Clone, Default, Args)]
pub struct Periodic {
    /// Save the job at this interval, such as 10m, and resume it from there if its node is lost
    #[arg(long, value_name = "TIME", value_parser = interval, hide_short_help = true)]
    pub checkpoint_every: Option<Duration>,
    /// With --checkpoint-every: save the job to FILE, which stays when the job ends
    #[arg(
        long,
        value_name = "FILE",
        requires = "checkpoint_every",
        hide_short_help = true
    )]
    pub checkpoint_file: Option<PathBuf>,
}

/// The arguments with which a deputy that has lost its guest executes afield.
#[derive(Debug, Args)]
pub struct ResumeJob {
    /// Descriptor of the job's standard error, or -1
    #[arg(long)]
    pub stderr: i32,
    /// Description of the loss, for the user
    #[arg(long)]
    pub reason: String,
}

/// Parses a sum of numbers with units, such as `1h30m`. A number without a unit is in seconds.
fn interval(text: &str) -> Result<Duration, String> {
    let invalid = || "expected a time from 0.1s to 365d, such as 30s, 10m or 1h30m".to_owned();
    let (mut rest, mut seconds) = (text.trim(), 0.0);
    while !rest.is_empty() {
        let is_numeric = |character: char| character.is_ascii_digit() || character == '.';
        let (number, tail) = rest.split_at(
            rest.find(|character| !is_numeric(character))
                .unwrap_or(rest.len()),
        );
        let (unit, tail) = tail.split_at(tail.find(is_numeric).unwrap_or(tail.len()));
        let factor = match unit.trim().to_lowercase().as_str() {
            "ms" => 0.001,
            "" if number == text.trim() => 1.0,
            "s" | "sec" | "second" | "seconds" => 1.0,
            "m" | "min" | "minute" | "minutes" => 60.0,
            "h" | "hour" | "hours" => 3600.0,
            "d" | "day" | "days" => 86400.0,
            _ => return Err(invalid()),
        };
        seconds += factor * number.parse::<f64>().map_err(|_| invalid())?;
        rest = tail;
    }
    (0.1..=365.0 * 86400.0)
        .contains(&seconds)
        .then(|| Duration::from_secs_f64(seconds))
        .ok_or_else(invalid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn intervals_are_sums_of_their_parts() {
        let mut random = fastrand::Rng::with_seed(1);
        for _ in 0..1000 {
            let [hours, minutes, seconds] = [(); 3].map(|()| random.u64(1..=100));
            let expected = Duration::from_secs(3600 * hours + 60 * minutes + seconds);
            assert_eq!(
                interval(&format!("{hours}h{minutes} min {seconds}S")),
                Ok(expected)
            );
        }
        assert_eq!(interval("1.5"), interval("1500ms"));
        for text in ["", "0", "-1s", "m", "1x", "1h30", "1..s", "999d", "é"] {
            assert!(interval(text).is_err(), "{text}");
        }
    }
}
