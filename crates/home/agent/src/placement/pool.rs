//! Decides which nodes of a launcher's pool a spread job holds. This module does no I/O, and reads no clock.
//!
//! A pool is two or more of the job's nodes that have the same launcher. The first is requested at once, and the
//! others as programs wait for CPUs. A node that has not been needed for its idle time is released, or its
//! request withdrawn. All other nodes are held throughout.

use std::collections::HashMap;
use std::time::Duration;

use afield_proto::place::Place;

/// How long programs must wait before nodes are requested. It also lets a new node take its share first.
const SHORTAGE_TIME: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    Unrequested,
    /// The launcher is about to start.
    Wanted,
    Pending,
    /// The launcher is being ended.
    Withdrawn,
    /// The last attempt has failed, and will be repeated.
    Failed,
    Granted,
}

#[derive(Debug)]
struct Member {
    state: State,
    /// The index of the first node with the same launcher.
    launcher: usize,
    /// As declared, or as found on a node of the same launcher.
    cpus: Option<u32>,
    /// `None` unless the node is in a pool.
    idle_max: Option<Duration>,
    needed_at: Duration,
}

/// The state of a job's nodes, by index. Call [`step`](Self::step) periodically, and report each attempt to connect.
#[derive(Debug)]
pub(super) struct Pool {
    members: Vec<Member>,
    short_since: Option<Duration>,
}

impl Pool {
    pub(super) fn new<'a>(places: impl Iterator<Item = &'a Place>) -> Self {
        let (mut members, mut launchers) = (Vec::<Member>::new(), HashMap::new());
        for (index, place) in places.enumerate() {
            let mut member = Member {
                state: State::Wanted,
                launcher: index,
                cpus: None,
                idle_max: None,
                needed_at: Duration::ZERO,
            };
            if let Place::Shell(shell) = place {
                member.cpus = shell.declared_cpus();
                member.launcher = *launchers.entry(place.instance(1)).or_insert(index);
                if let Some(first) = members.get_mut(member.launcher) {
                    first.idle_max = Some(Duration::from_secs(shell.idle_seconds.into()));
                    (member.state, member.idle_max) = (State::Unrequested, first.idle_max);
                }
            }
            members.push(member);
        }
        Self {
            members,
            short_since: None,
        }
    }

    pub(super) fn state(&self, index: usize) -> State {
        self.members[index].state
    }

    /// Returns the number of CPUs that a node can be relied on to have.
    pub(super) fn cpus(&self, index: usize) -> u32 {
        self.members[index].cpus.unwrap_or(1)
    }

    pub(super) fn connecting(&mut self, index: usize) {
        self.members[index].state = State::Pending;
    }

    /// Records that a node is connected. Returns whether that is news.
    pub(super) fn granted(&mut self, index: usize, cpus: u32, now: Duration) -> bool {
        let member = &mut self.members[index];
        if std::mem::replace(&mut member.state, State::Granted) == State::Granted {
            return false;
        }
        (member.needed_at, self.short_since) = (now, None);

        let launcher = member.launcher;
        let siblings = self.members.iter_mut().filter(|other| other.launcher == launcher);
        siblings.for_each(|sibling| sibling.cpus = Some(cpus.max(1)));
        true
    }

    /// Records that an attempt to connect, or a session, has ended.
    pub(super) fn failed(&mut self, index: usize) {
        let state = &mut self.members[index].state;
        *state = match *state {
            State::Withdrawn => State::Unrequested,
            _ => State::Failed,
        };
    }

    /// Returns the nodes whose state it has changed. `waiting` programs have no CPU. `has_guests` answers `None` while
    /// a granted node must not be released.
    pub(super) fn step(
        &mut self,
        now: Duration,
        waiting: u32,
        has_guests: impl Fn(usize) -> Option<bool>,
    ) -> Vec<usize> {
        let mut changed = Vec::new();
        for (index, member) in self.members.iter_mut().enumerate() {
            let (is_needed, unneeded) = match (member.state, has_guests(index)) {
                (State::Granted, Some(has_guests)) => (has_guests, State::Unrequested),
                (State::Pending, _) => (waiting > 0, State::Withdrawn),
                (State::Wanted | State::Failed, _) => (waiting > 0, State::Unrequested),
                _ => continue,
            };
            if is_needed {
                member.needed_at = now;
            } else if member
                .idle_max
                .is_some_and(|max| now.saturating_sub(member.needed_at) >= max)
            {
                member.state = unneeded;
                changed.push(index);
            }
        }

        self.short_since = (waiting > 0).then(|| self.short_since.unwrap_or(now));
        if self
            .short_since
            .is_none_or(|since| now.saturating_sub(since) < SHORTAGE_TIME)
        {
            return changed;
        }

        // A node of unknown size may suffice, so such nodes are requested one at a time.
        let relieve = |lacking: u32, member: &Member| lacking.saturating_sub(member.cpus.unwrap_or(u32::MAX));
        let is_pending = |member: &&Member| {
            matches!(member.state, State::Wanted | State::Pending) && member.idle_max.is_some()
        };
        let mut lacking = self.members.iter().filter(is_pending).fold(waiting, relieve);
        for (index, member) in self.members.iter_mut().enumerate() {
            if lacking > 0 && member.state == State::Unrequested && !changed.contains(&index) {
                (member.state, member.needed_at) = (State::Wanted, now);
                lacking = relieve(lacking, member);
                changed.push(index);
            }
        }
        changed
    }
}

#[cfg(test)]
mod tests {
    use afield_proto::place::Shell;

    use super::State::*;
    use super::*;

    /// Four nodes of one launcher, and one of another.
    fn pool(options: &str) -> Pool {
        let place = |command: &str, instance| {
            Place::Shell(Shell {
                words: vec![command.to_owned()],
                instance,
                idle_seconds: 60,
                options: options.to_owned(),
            })
        };
        let places: Vec<_> = (1..=4)
            .map(|n| place("many", n))
            .chain([place("one", 1)])
            .collect();
        Pool::new(places.iter())
    }

    fn step(pool: &mut Pool, seconds: u64, waiting: u32) -> [State; 5] {
        pool.step(Duration::from_secs(seconds), waiting, |index| Some(index == 1));
        std::array::from_fn(|index| {
            if pool.state(index) == Wanted {
                pool.connecting(index);
            }
            pool.state(index)
        })
    }

    #[test]
    fn a_lasting_shortage_requests_what_covers_it() {
        let mut pool = pool("cpus=8");
        let first = [Pending, Unrequested, Unrequested, Unrequested, Pending];
        for (seconds, waiting) in [(0, 99), (1, 0), (2, 20)] {
            assert_eq!(step(&mut pool, seconds, waiting), first);
        }
        for seconds in [3, 600] {
            assert_eq!(
                step(&mut pool, seconds, 20),
                [Pending, Pending, Pending, Unrequested, Pending]
            );
        }

        pool.failed(0);
        assert_eq!(
            step(&mut pool, 601, 20),
            [Failed, Pending, Pending, Pending, Pending]
        );
    }

    #[test]
    fn the_first_node_shows_the_size_of_the_others() {
        let mut pool = pool("");
        step(&mut pool, 0, 99);
        assert_eq!(step(&mut pool, 1, 99)[1], Unrequested);

        pool.granted(0, 16, Duration::from_secs(1));
        step(&mut pool, 2, 17);
        assert_eq!(
            step(&mut pool, 3, 17),
            [Granted, Pending, Pending, Unrequested, Pending]
        );
    }

    #[test]
    fn what_is_not_needed_is_given_back() {
        let mut pool = pool("cpus=1");
        step(&mut pool, 0, 3);
        step(&mut pool, 1, 3);
        for index in [0, 1, 4] {
            pool.granted(index, 1, Duration::from_secs(1));
        }

        assert_eq!(
            step(&mut pool, 60, 0),
            [Granted, Granted, Pending, Unrequested, Granted]
        );
        assert_eq!(
            step(&mut pool, 61, 0),
            [Unrequested, Granted, Withdrawn, Unrequested, Granted]
        );
        pool.failed(2);
        assert_eq!(pool.state(2), Unrequested);
    }
}
