//! The event log, ordered by logical time.
//!
//! A Lamport clock only moves forward: by one for each event, and past the timestamp of each incoming
//! message. Sorting by it, with ties broken by origin, puts causes before their effects regardless of the
//! machines' wall clocks.

use std::collections::VecDeque;

/// Maximum number of events that the log retains.
pub const EVENTS_MAX: usize = 16_384;

/// Maximum length of an event's text, in bytes.
pub const TEXT_BYTES_MAX: usize = 512;

/// Maximum amount by which one message can advance the logical clock, so that a client cannot overflow it.
const CLOCK_JUMP_MAX: u64 = 1 << 40;

/// A Lamport clock.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Clock(u64);

impl Clock {
    /// Creates a clock that continues from `time`.
    pub fn at(time: u64) -> Self {
        Self(time)
    }

    /// Returns the current logical time.
    pub fn now(self) -> u64 {
        self.0
    }

    /// Advances the clock for a local event and returns the event's timestamp.
    pub fn tick(&mut self) -> u64 {
        self.0 += 1;
        self.0
    }

    /// Merges the timestamp of an incoming message, so that later events are ordered after it.
    pub fn observe(&mut self, time: u64) {
        self.0 = self.0.max(time.min(self.0 + CLOCK_JUMP_MAX));
    }
}

/// The category of a logged event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A machine was chosen for a program.
    Place,
    /// A process started on a node.
    Start,
    /// A process on a node executed another program.
    Exec,
    /// A process exited.
    End,
    /// A process moved to another machine.
    Move,
    /// A lock was granted, released or lost.
    Lock,
    /// A message was sent or received.
    Message,
    /// A service was added to or removed from the service registry.
    Name,
    /// The link to a machine was lost or restored.
    Link,
}

impl Kind {
    /// Returns the category's name in the log.
    pub fn name(self) -> &'static str {
        match self {
            Self::Place => "place",
            Self::Start => "start",
            Self::Exec => "exec",
            Self::End => "end",
            Self::Move => "move",
            Self::Lock => "lock",
            Self::Message => "message",
            Self::Name => "name",
            Self::Link => "link",
        }
    }
}

/// An entry in the event log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// The event's logical time.
    pub time: u64,
    /// This machine's wall-clock time, in milliseconds since the Unix epoch.
    pub wall_ms: u64,
    /// The event's category.
    pub kind: Kind,
    /// The pid of the process concerned, or 0 if there is none.
    pub pid: u32,
    /// A human-readable description of the event.
    pub text: String,
}

/// Returns as much of `text` as fits into an event, and frees the rest. A command line can have megabytes.
pub fn shortened(mut text: String) -> String {
    text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX));
    text.shrink_to_fit();
    text
}

/// A bounded log of the most recent events.
#[derive(Debug, Default)]
pub struct EventLog {
    clock: Clock,
    events: VecDeque<Event>,
}

impl EventLog {
    /// Creates an empty log whose logical clock continues from `time`.
    pub fn starting_at(time: u64) -> Self {
        Self {
            clock: Clock::at(time),
            events: VecDeque::new(),
        }
    }

    /// Appends an event and returns its logical time.
    pub fn record(&mut self, wall_ms: u64, kind: Kind, pid: u32, text: String) -> u64 {
        let time = self.clock.tick();
        if self.events.len() >= EVENTS_MAX {
            self.events.pop_front();
        }
        self.events.push_back(Event {
            time,
            wall_ms,
            kind,
            pid,
            text: shortened(text),
        });
        time
    }

    /// Merges the logical timestamp of an incoming message into the log's clock.
    pub fn observe(&mut self, time: u64) {
        self.clock.observe(time);
    }

    /// Returns the current logical time.
    pub fn now(&self) -> u64 {
        self.clock.now()
    }

    /// Returns the events whose logical timestamp is greater than `after`, oldest first.
    pub fn after(&self, after: u64) -> impl Iterator<Item = &Event> {
        let first = self.events.partition_point(|event| event.time <= after);
        self.events.range(first..)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn event_order_respects_causality() {
        let (mut one, mut other) = (Clock::at(7), Clock::default());
        let sent = one.tick();
        other.observe(sent);
        assert!(other.tick() > sent);
        one.observe(3);
        assert_eq!(one.tick(), 9);
        one.observe(u64::MAX);
        assert!(one.tick() < 1 << 41);
    }

    #[test]
    fn oldest_events_are_evicted_first() {
        let mut log = EventLog::starting_at(100);
        for pid in 0..EVENTS_MAX as u32 + 5 {
            log.record(0, Kind::Start, pid, "é".repeat(400));
        }
        let all: Vec<_> = log.after(0).collect();
        assert_eq!((all.len(), all[0].pid, all[0].time), (EVENTS_MAX, 5, 106));
        assert_eq!(
            (all[0].text.len(), all[0].text.capacity()),
            (TEXT_BYTES_MAX, TEXT_BYTES_MAX)
        );
        assert_eq!(log.after(log.now() - 2).count(), 2);
    }
}
