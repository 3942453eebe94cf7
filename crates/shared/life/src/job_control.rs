//! Makes a guest follow the stops of its deputy.
//!
//! Home's kernel orders stop and continue signals, so the deputy's state is the truth. A node holds a guest by itself
//! only until home has answered its report. A stopped deputy that is needed runs under ptrace, which does not end the stop.

use std::time::Duration;

use crate::home::{CHECK_GAP_MAX, DEBT_TIME_MAX, Effect};

#[derive(Debug)]
pub(crate) struct JobControl {
    /// The orders to stop whose end the deputy has yet to report.
    requests: u32,
    /// Whether the deputy is in a stop whose end only a poll can find.
    is_seen_stopped: bool,
    /// Whether the node will hold the guest once it has read all orders. `None` if it has acted by itself.
    pub is_held: Option<bool>,
    pub is_needed_by_move: bool,
    debt: Option<Debt>,
    is_traced: bool,
}

/// The oldest request to the deputy for which other processes wait.
#[derive(Debug)]
struct Debt {
    request: u64,
    checked: Duration,
    age: Duration,
}

impl JobControl {
    pub const RUNNING: Self = Self {
        requests: 0,
        is_seen_stopped: false,
        is_held: Some(false),
        is_needed_by_move: false,
        debt: None,
        is_traced: false,
    };

    pub fn is_requested(&self) -> bool {
        self.requests > 0
    }

    pub fn is_stopped(&self) -> bool {
        self.is_requested() || self.is_seen_stopped
    }

    pub fn is_needed(&self) -> bool {
        self.is_needed_by_move || self.debt.is_some()
    }

    pub fn is_polled(&self) -> bool {
        !self.is_traced && (!self.is_requested() || self.is_needed())
    }

    pub fn request(&mut self) {
        self.requests = self.requests.saturating_add(1);
        // An older release may have crossed the node's report.
        self.is_held = None;
    }

    pub fn continued(&mut self) {
        self.requests = self.requests.saturating_sub(1);
        self.is_seen_stopped = self.is_traced;
    }

    pub fn observe<M>(&mut self, is_stopped: bool) -> Option<Effect<M>> {
        self.is_seen_stopped = is_stopped;
        self.is_traced = is_stopped && self.is_needed();
        self.is_traced.then_some(Effect::Trace)
    }

    pub fn untrace<M>(&mut self) -> Option<Effect<M>> {
        std::mem::take(&mut self.is_traced).then_some(Effect::Untrace)
    }

    pub fn owe<M>(&mut self, oldest: Option<u64>, now: Duration) -> Option<Effect<M>> {
        let same = self.debt.take().filter(|debt| Some(debt.request) == oldest);
        let age = same.map_or(Duration::ZERO, |debt| {
            debt.age + now.saturating_sub(debt.checked).min(CHECK_GAP_MAX)
        });
        if age >= DEBT_TIME_MAX {
            return Some(Effect::FailJob);
        }

        self.debt = oldest.map(|request| Debt {
            request,
            checked: now,
            age,
        });
        None
    }

    /// Returns the order that brings the node up to date.
    pub fn order<M>(&mut self) -> Option<Effect<M>> {
        let holds = self.is_stopped();
        let order = if holds { Effect::Hold } else { Effect::Release };
        (self.is_held.replace(holds) != Some(holds)).then_some(order)
    }
}
