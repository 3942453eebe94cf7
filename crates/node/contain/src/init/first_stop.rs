//! Keeps the deputy stopped for as long as the job's first process is.
//!
//! Usually `SIGCONT` comes from home. But a member or the node's batch system can also continue or kill the stopped process, and
//! then home must continue the deputy. It can do so only for a stop that it knows of, so init waits for the relay to be held.

use crate::messages::Stop;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum State {
    #[default]
    Running,
    /// Home has been notified.
    Stopped,
    /// The stop has ended on the node, and the deputy has yet to follow.
    Continued {
        is_reported: bool,
        /// A later stop, which has to wait for that.
        next: Option<Stop>,
    },
}

/// The action that init takes once the deputy has continued.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Release {
    Nothing,
    ContinueJob,
    Report(Stop),
}

#[derive(Debug, Default)]
pub(super) struct FirstStop {
    state: State,
    /// Whether job control holds the relay.
    is_held: bool,
}

impl FirstStop {
    /// Returns whether the deputy is stopped for the first process, or is about to be.
    pub fn is_active(&self) -> bool {
        self.state != State::Running
    }

    /// Returns whether to report the stop now.
    pub fn stopped(&mut self, stop: Stop) -> bool {
        if let State::Continued { next, .. } = &mut self.state {
            *next = Some(stop);
            return false;
        }
        self.state = State::Stopped;
        true
    }

    /// Records that the first process has continued or ended.
    pub fn continued(&mut self) {
        match &mut self.state {
            State::Running => {}
            State::Continued { next, .. } => *next = None,
            State::Stopped => {
                self.state = State::Continued {
                    is_reported: false,
                    next: None,
                }
            }
        }
    }

    /// Records a `SIGCONT` from home that is not the answer to a report, so that the members get it on the release.
    pub fn continued_at_home(&mut self) {
        if self.is_active() {
            self.state = State::Stopped;
        }
    }

    pub fn set_held(&mut self, is_held: bool) {
        self.is_held = is_held;
    }

    /// Returns true, once, if home is to continue the deputy.
    pub fn take_continuation(&mut self) -> bool {
        match &mut self.state {
            State::Continued { is_reported, .. } if self.is_held => !std::mem::replace(is_reported, true),
            _ => false,
        }
    }

    pub fn release(&mut self) -> Release {
        match std::mem::take(&mut self.state) {
            State::Stopped => Release::ContinueJob,
            State::Continued { next: Some(stop), .. } => {
                self.state = State::Stopped;
                Release::Report(stop)
            }
            State::Running | State::Continued { .. } => Release::Nothing,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STOP: Stop = Stop {
        signal: libc::SIGSTOP,
        is_relayed: false,
    };

    fn continued_on_the_node() -> FirstStop {
        let mut first = FirstStop::default();
        assert!(first.stopped(STOP));
        first.continued();
        assert!(!first.take_continuation(), "home may not know of the stop yet");

        first.set_held(true);
        assert!(first.take_continuation() && !first.take_continuation());
        first
    }

    #[test]
    fn the_job_gets_no_second_sigcont() {
        let mut first = continued_on_the_node();
        assert_eq!((first.release(), first.is_active()), (Release::Nothing, false));
    }

    #[test]
    fn a_later_stop_follows_the_release() {
        let mut first = continued_on_the_node();
        assert!(!first.stopped(STOP));
        assert_eq!(first.release(), Release::Report(STOP));
        assert_eq!(first.release(), Release::ContinueJob);
    }

    #[test]
    fn a_sigcont_from_home_still_reaches_the_job() {
        let mut first = continued_on_the_node();
        first.continued_at_home();
        assert_eq!(first.release(), Release::ContinueJob);
    }
}
