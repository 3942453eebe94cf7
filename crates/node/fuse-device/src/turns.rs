//! Restores the kernel's order among the requests that several threads have read.
//!
//! A guest does not wait for its `RELEASE` or its writeback, so it can make another request while a thread still
//! holds the first. Home must see them in order: otherwise a lock would still be held, or a new program still be open
//! for writing.
//!
//! The kernel numbers a connection's requests in order, but with gaps. A thread with a request therefore waits for the
//! reads that began before its own ended, which shows it all earlier requests, and then for those. A request that
//! changes nothing at home needs no turn, and delays others only until it is recognized.
//!
//! No later request can depend on one for which its guest still waits. Such a request may therefore have a *lane*, and
//! is then not ordered with those in other lanes.

use afield_sync::{Condvar, Mutex, MutexGuard};

use crate::connections::connection_of;

/// The requests that have left the kernel's queue and have not been served.
#[derive(Debug, Default)]
pub struct Turns {
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct State {
    next_ticket: u64,
    /// Each ticket in use, with its request once that is known to need a turn.
    tickets: Vec<(u64, Option<Place>)>,
    waiters: usize,
}

#[derive(Debug, Clone, Copy)]
struct Place {
    unique: u64,
    lane: Option<usize>,
}

impl Place {
    fn precedes(self, other: Self) -> bool {
        self.unique < other.unique
            && connection_of(self.unique) == connection_of(other.unique)
            && self.lane.zip(other.lane).is_none_or(|(one, other)| one == other)
    }
}

/// A thread's place in the order. Drop it when the request has been served, or needs no turn.
#[derive(Debug)]
pub struct Ticket<'a> {
    turns: &'a Turns,
    number: u64,
}

impl Turns {
    /// Announces that the caller is about to read a request.
    pub fn begin(&self) -> Ticket<'_> {
        let mut state = self.state.lock();
        let number = state.next_ticket;
        state.next_ticket += 1;
        state.tickets.push((number, None));
        Ticket { turns: self, number }
    }

    /// Waits until all requests that have been read so far are served.
    pub fn settle(&self) {
        let state = self.state.lock();
        let end = state.next_ticket;
        self.wait_for(state, |(number, _)| number < end);
    }

    /// Waits until no ticket `is_earlier`.
    fn wait_for(&self, mut state: MutexGuard<'_, State>, is_earlier: impl Fn((u64, Option<Place>)) -> bool) {
        state.waiters += 1;
        let mut state = self
            .changed
            .wait_while(state, |state| state.tickets.iter().copied().any(&is_earlier));
        state.waiters -= 1;
    }

    fn change(&self, change: impl FnOnce(&mut State)) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        change(&mut state);
        if state.waiters > 0 {
            self.changed.notify_all();
        }
        state
    }
}

impl Ticket<'_> {
    /// Waits until the requests that precede request `unique` on its connection are served, except those in other lanes.
    pub fn wait(&self, unique: u64, lane: Option<usize>) {
        let place = Place { unique, lane };
        let state = self.turns.change(|state| {
            let own = state
                .tickets
                .iter_mut()
                .filter(|(number, _)| *number == self.number);
            own.for_each(|(_, request)| *request = Some(place));
        });

        let end = state.next_ticket;
        self.turns.wait_for(state, |(number, request)| match request {
            None => number < end,
            Some(other) => other.precedes(place),
        });
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        let remove = |state: &mut State| state.tickets.retain(|(number, _)| *number != self.number);
        drop(self.turns.change(remove));
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[test]
    fn a_request_overtakes_one_in_another_lane() {
        let turns = Turns::default();
        let first = turns.begin();
        first.wait(1, Some(0));
        turns.begin().wait(2, Some(1));
    }

    #[test]
    fn requests_are_served_in_the_order_of_the_queue() {
        const COUNT: u64 = 20_000;
        let needs_turn = |unique: &u64| !unique.is_multiple_of(3);
        let (turns, queue, served) = (
            Turns::default(),
            <Mutex<_>>::new(0..COUNT),
            <Mutex<_>>::new(Vec::new()),
        );
        let read = || {
            loop {
                let ticket = turns.begin();
                let Some(unique) = queue.lock().next() else {
                    break;
                };
                if unique.is_multiple_of(1000) {
                    thread::yield_now();
                }
                if needs_turn(&unique) {
                    ticket.wait(unique, unique.is_multiple_of(2).then_some(0));
                    served.lock().push(unique);
                }
            }
        };

        thread::scope(|scope| {
            (0..4).for_each(|_| drop(scope.spawn(read)));
            read();
            turns.settle();
            assert_eq!(*served.lock(), Vec::from_iter((0..COUNT).filter(needs_turn)));
        });
    }
}
