//! Counts the waits of each command in a shell, and remembers the last slow one.

use std::path::Path;
use std::time::{Duration, Instant};

use afield_link::contain::Foreground;
use afield_proto::reports::SlowCommand;
use afield_proto::trips::{Cause, Operation, Paths, Tally};

/// The number of waits from which a command is slow.
const WAITS_MIN: u64 = 10;

/// The node notices a command a moment after its start. The waits at the prompt belong to it unless they are older than this.
const LEAD_MAX: Duration = Duration::from_millis(300);

#[derive(Debug, Default)]
pub(crate) struct Commands {
    running: Option<Foreground>,
    current: Option<Waits>,
    pub last_slow: Option<SlowCommand>,
}

#[derive(Debug)]
struct Waits {
    began: Instant,
    latest: Instant,
    tally: Tally,
    paths: Paths,
}

impl Commands {
    /// Counts a round trip, for a file if it has a `path`.
    pub fn count(
        &mut self,
        (cause, operation): (Cause, Operation),
        path: Option<&Path>,
        bytes: usize,
        now: Instant,
    ) {
        let waits = self.waits(now);
        waits.latest = now;
        waits.tally.add(cause, operation, bytes);
        path.inspect(|path| waits.paths.add(path.into(), operation, bytes));
    }

    /// Records which command has the terminal. `None` stands for the shell itself.
    pub fn enter(&mut self, next: Option<Foreground>, now: Instant) {
        tracing::debug!("a shell runs {:?}", next.as_ref().map(|it| &it.command));
        let group = next.as_ref().map(|it| it.group);
        if let Some(ended) = self.running.take_if(|it| Some(it.group) != group)
            && let Some(waits) = self.current.take()
            && waits.tally.by_cause().iter().map(|it| it.trips).sum::<u64>() >= WAITS_MIN
            && !is_explain(&ended.command)
        {
            self.last_slow = Some(SlowCommand {
                command: ended.command,
                time: now - waits.began,
                all: waits.tally.lines(),
                paths: waits.paths,
            });
        }
        self.waits(now);
        self.running = next;
    }

    fn waits(&mut self, now: Instant) -> &mut Waits {
        self.current
            .take_if(|it| self.running.is_none() && now - it.latest > LEAD_MAX);
        self.current.get_or_insert_with(|| Waits {
            began: now,
            latest: now,
            tally: Tally::default(),
            paths: Paths::default(),
        })
    }
}

fn is_explain(command: &str) -> bool {
    command.contains("afield explain")
}

#[cfg(test)]
mod tests {
    use afield_linux::Pid;

    use super::*;

    #[test]
    fn only_a_command_that_has_often_waited_replaces_the_last() {
        let (mut commands, mut now) = (Commands::default(), Instant::now());
        for (group, (command, before, during)) in
            (1..).zip([("git commit", 3, 9), ("ls", 0, 2), ("afield explain", 0, 50)])
        {
            let wait = |commands: &mut Commands, count, now| {
                (0..count).for_each(|_| commands.count((Cause::Miss, Operation::Fork), None, 1, now));
            };
            // The prompt's own waits, and a pause.
            wait(&mut commands, 20, now);
            now += 2 * LEAD_MAX;

            wait(&mut commands, before, now);
            for command in ["bash", command] {
                let (group, command) = (Pid::new(group), command.to_owned());
                commands.enter(Some(Foreground { group, command }), now);
            }
            now += 2 * LEAD_MAX;
            wait(&mut commands, during, now);
            commands.enter(None, now);
        }

        let slow = commands.last_slow.unwrap();
        assert_eq!(
            (&*slow.command, slow.all[0].count.trips, slow.time),
            ("git commit", 12, 2 * LEAD_MAX)
        );
    }
}
