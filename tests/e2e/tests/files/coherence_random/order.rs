//! Checks the test processes' file reads against the happens-before order.
//!
//! That order has three rules. Each process's events happen in program order. A send precedes its receive.
//! Once a process has read a value, the write of that value precedes the process's later events.
//!
//! A read is wrong if its value is known to have been overwritten before the read began, or written only
//! after the read ended. All other written or initial values are allowed.

use std::collections::HashMap;

/// An event in a process's history.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The process sent the message with this number to another test process.
    Send(u64),
    /// The process received the message with this number from another test process.
    Receive(u64),
    /// The process successfully set a file property, such as a size or mode. The fields are the property's
    /// name and its new value.
    Write(String, u64),
    /// The process read a file property, such as a size or mode. The fields are the property's name and the
    /// value read.
    Read(String, u64),
    /// The process read several file properties, such as size and mode, in one operation but not necessarily
    /// atomically. Holds each property's name and value.
    ReadMany(Vec<(String, u64)>),
    /// An operation that neither reads nor writes any tracked file state.
    Other,
}

/// The initial value of every register (tracked piece of file state).
pub const INITIAL: u64 = 0;

/// A vector clock: for each process, the number of its events known to have taken effect.
type Clock = Vec<usize>;

/// A write to a register: a tracked piece of file state, such as a size or mode.
struct Write {
    process: usize,
    index: usize,
    value: u64,
}

/// Each process's events in program order, with the vector clock at the start of each.
struct History<'a> {
    processes: &'a [Vec<Event>],
    begins: Vec<Vec<Clock>>,
    writes: HashMap<&'a str, Vec<Write>>,
    sends: HashMap<u64, (usize, usize)>,
}

fn merge(clock: &mut Clock, other: &Clock) {
    for (own, other) in clock.iter_mut().zip(other) {
        *own = (*own).max(*other);
    }
}

impl<'a> History<'a> {
    fn new(processes: &'a [Vec<Event>]) -> Self {
        let mut writes: HashMap<&str, Vec<Write>> = HashMap::new();
        let mut sends = HashMap::new();
        for (process, events) in processes.iter().enumerate() {
            for (index, event) in events.iter().enumerate() {
                match event {
                    Event::Write(register, value) => writes.entry(register).or_default().push(Write {
                        process,
                        index,
                        value: *value,
                    }),
                    Event::Send(number) => {
                        sends.insert(*number, (process, index));
                    }
                    _ => {}
                }
            }
        }
        Self {
            begins: vec![Vec::new(); processes.len()],
            processes,
            writes,
            sends,
        }
    }

    /// Finds the write that stored `value` in `register`, a piece of file state. Returns the write as
    /// (process, event index), or `None` if the value has no unique source.
    fn source(&self, register: &str, value: u64) -> Option<(usize, usize)> {
        let mut writes = self
            .writes
            .get(register)?
            .iter()
            .filter(|write| write.value == value);
        match (writes.next(), writes.next(), value) {
            (Some(write), None, 1..) => Some((write.process, write.index)),
            _ => None,
        }
    }

    /// Returns the direct causes of `event`, each as (process, event index). A receive is caused by the
    /// matching send. A read is caused by the writes whose values it returned.
    fn causes(&self, event: &Event) -> Result<Vec<(usize, usize)>, String> {
        Ok(match event {
            Event::Receive(number) => {
                let send = self.sends.get(number);
                vec![*send.ok_or_else(|| format!("message {number} was never sent"))?]
            }
            Event::Read(register, value) => self.source(register, *value).into_iter().collect(),
            Event::ReadMany(reads) => {
                let sources = reads
                    .iter()
                    .filter_map(|(register, value)| self.source(register, *value));
                sources.collect()
            }
            _ => Vec::new(),
        })
    }

    /// Computes the vector clock at the start of every event.
    fn order(&mut self) -> Result<(), String> {
        let mut now: Vec<Clock> = vec![vec![0; self.processes.len()]; self.processes.len()];
        loop {
            let mut moved = false;
            for process in 0..self.processes.len() {
                while let Some(event) = self.processes[process].get(self.begins[process].len()) {
                    let index = self.begins[process].len();
                    let causes = self.causes(event)?;
                    // A read of the process's own later write never becomes ready.
                    let ready = |&(other, at): &(usize, usize)| self.begins[other].len() > at;
                    if !causes.iter().all(ready) {
                        break;
                    }
                    self.begins[process].push(now[process].clone());
                    let mut clock = now[process].clone();
                    for (other, at) in causes {
                        merge(&mut clock, &self.begins[other][at]);
                        clock[other] = clock[other].max(at + 1);
                    }
                    clock[process] = index + 1;
                    now[process] = clock;
                    moved = true;
                }
            }
            if !moved {
                break;
            }
        }
        let stuck = (0..self.processes.len()).find(|&at| self.begins[at].len() < self.processes[at].len());
        match stuck {
            None => Ok(()),
            Some(process) => {
                let index = self.begins[process].len();
                Err(format!(
                    "process {process}, event {index}: {:?} is of the future",
                    self.processes[process][index]
                ))
            }
        }
    }

    /// Returns whether the first event is known to take effect before `later` begins. Each event is given as
    /// a process and an index into that process's history.
    fn precedes(&self, (process, index): (usize, usize), later: (usize, usize)) -> bool {
        self.begins[later.0][later.1][process] > index
    }

    /// Checks one read against the happens-before order, and describes the violation if there is one. The
    /// event `reader` got `value` from `register`, a piece of file state such as a size.
    fn read_violation(&self, reader: (usize, usize), register: &str, value: u64) -> Option<String> {
        let none = Vec::new();
        let writes = self.writes.get(register).unwrap_or(&none);
        let is_overwritten = |source: Option<&Write>| {
            writes.iter().find(|other| {
                let other = (other.process, other.index);
                let follows =
                    source.is_none_or(|source| self.precedes((source.process, source.index), other));
                follows && self.precedes(other, reader)
            })
        };
        let mut objection = None;
        let initial = (value == INITIAL).then_some(None);
        let written = writes.iter().filter(|write| write.value == value).map(Some);
        for source in initial.into_iter().chain(written) {
            if source.is_some_and(|source| self.precedes(reader, (source.process, source.index))) {
                objection = Some("it was written later".to_owned());
                continue;
            }
            let by = is_overwritten(source)?;
            objection = Some(format!(
                "it had been overwritten with {} by event {} of process {}",
                by.value, by.index, by.process
            ));
        }
        Some(objection.unwrap_or_else(|| "no process ever wrote that".to_owned()))
    }
}

/// Checks each process's recorded events against the happens-before order. The error describes the first read
/// whose value that order rules out.
pub fn check(processes: &[Vec<Event>]) -> Result<(), String> {
    let mut history = History::new(processes);
    history.order()?;
    for (process, events) in processes.iter().enumerate() {
        for (index, event) in events.iter().enumerate() {
            let reads = match event {
                Event::Read(register, value) => &[(register.clone(), *value)][..],
                Event::ReadMany(reads) => reads,
                _ => &[],
            };
            for (register, value) in reads {
                if let Some(why) = history.read_violation((process, index), register, *value) {
                    return Err(format!(
                        "process {process}, event {index}: {register} was {value}, but {why}"
                    ));
                }
            }
        }
    }
    Ok(())
}

/// Returns variants of a history, each with one read replaced by a stale value. The checker must reject them
/// all.
pub fn inject_stale_reads(processes: &[Vec<Event>]) -> Vec<Vec<Vec<Event>>> {
    let mut history = History::new(processes);
    if history.order().is_err() {
        return Vec::new();
    }
    let mut forged = Vec::new();
    for (process, events) in processes.iter().enumerate() {
        for (index, event) in events.iter().enumerate() {
            let Event::Read(register, _) = event else { continue };
            let writes = history.writes.get(register.as_str()).into_iter().flatten();
            // A read that follows any write cannot return the initial value.
            let is_known = |write: &Write| history.precedes((write.process, write.index), (process, index));
            if writes.clone().any(is_known) && writes.clone().all(|write| write.value != INITIAL) {
                let mut copy = processes.to_vec();
                copy[process][index] = Event::Read(register.clone(), INITIAL);
                forged.push(copy);
            }
        }
    }
    forged
}

#[cfg(test)]
mod tests {
    use super::*;
    use Event::{Other, Read, ReadMany, Receive, Send, Write};

    fn write(value: u64) -> Event {
        Write("x".into(), value)
    }

    fn read(value: u64) -> Event {
        Read("x".into(), value)
    }

    #[track_caller]
    fn refused(processes: &[Vec<Event>], why: &str) {
        let error = check(processes).unwrap_err();
        assert!(error.contains(why), "{error}");
    }

    #[test]
    fn without_messages_anything_that_was_written_may_be_read() {
        for value in [0, 1, 2] {
            check(&[vec![write(1), write(2)], vec![read(value)]]).unwrap();
        }
        refused(&[vec![write(1)], vec![read(7)]], "no process");
    }

    #[test]
    fn a_message_makes_older_values_stale() {
        let writer = vec![write(1), write(2), Send(5), write(3)];
        for value in [2, 3] {
            check(&[writer.clone(), vec![Receive(5), read(value)]]).unwrap();
        }
        for value in [0, 1] {
            refused(&[writer.clone(), vec![Receive(5), read(value)]], "overwritten");
            // The order is transitive through a third process.
            refused(
                &[
                    writer.clone(),
                    vec![Receive(5), Send(6)],
                    vec![Other, Receive(6), read(value)],
                ],
                "overwritten",
            );
        }
    }

    #[test]
    fn reads_see_own_writes_and_are_monotonic() {
        refused(&[vec![write(1), read(0)]], "overwritten");
        refused(&[vec![write(1), write(2)], vec![read(2), read(1)]], "overwritten");
        check(&[vec![write(1)], vec![write(2)], vec![read(2), read(1)]]).unwrap();
    }

    #[test]
    fn observing_a_write_implies_its_predecessors() {
        let writer = vec![write(1), Write("y".into(), 2)];
        refused(&[writer, vec![Read("y".into(), 2), read(0)]], "overwritten");
    }

    #[test]
    fn nothing_is_read_before_it_is_written() {
        refused(&[vec![Receive(1), write(1)], vec![read(1), Send(1)]], "future");
        refused(&[vec![read(1), write(1)]], "future");
        refused(&[vec![Receive(9)]], "never sent");
    }

    #[test]
    fn duplicate_value_may_come_from_any_writer() {
        let remove = || Write("n".into(), 0);
        let read = |value| Read("n".into(), value);
        let make = |value| Write("n".into(), value);
        check(&[
            vec![make(1), remove(), make(2), Send(1), remove()],
            vec![Receive(1), read(0)],
        ])
        .unwrap();
        refused(
            &[
                vec![make(1), remove(), make(2), Send(1)],
                vec![Receive(1), read(0)],
            ],
            "overwritten",
        );
    }

    #[test]
    fn a_listing_is_many_reads() {
        let writer = vec![write(1), Send(1)];
        let listing = |value| ReadMany(vec![("y".into(), 0), ("x".into(), value)]);
        check(&[writer.clone(), vec![Receive(1), listing(1)]]).unwrap();
        refused(&[writer, vec![Receive(1), listing(0)]], "overwritten");
    }

    #[test]
    fn forged_history_is_detected() {
        let processes = [
            vec![write(1), Send(1), Receive(2), read(2)],
            vec![Receive(1), read(1), write(2), Send(2)],
        ];
        check(&processes).unwrap();
        let forged = inject_stale_reads(&processes);
        assert_eq!(forged.len(), 2);
        for one in forged {
            refused(&one, "overwritten");
        }
    }
}
