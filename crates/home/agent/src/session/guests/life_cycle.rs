//! Passes events to the [life cycles](afield_life::home) of a session's guests, and performs the effects.

use afield_life::home::Stop;
use afield_linux::Pid;
use afield_proto::messages::{FromDeputy, ToDeputy};
use afield_streams::table::Streams;

use super::Guests;
use super::channels::Channels;
use super::deputy_table::DeputyTable;
use crate::process::deputies::DeputyEntry;
use crate::process::lives::{Effect, LifeEvent};
use crate::process::runner::Runner;
use crate::session::error::SessionError;
use crate::session::link::NodeCalls;

/// The parts of a session on which a life cycle acts.
pub(crate) struct LifeCycle<'a> {
    pub(crate) number: u64,
    pub(crate) node: &'a NodeCalls,
    pub(crate) deputies: &'a DeputyTable,
    pub(crate) streams: &'a Streams,
    channels: &'a Channels,
}

/// The effects that the caller performs once it has unlocked the life cycle, since they can cause further events.
#[derive(Default)]
pub(crate) struct Deferred {
    pub messages: Vec<FromDeputy>,
    pub fails_job: bool,
}

impl LifeCycle<'_> {
    /// Handles an event, unless it is outdated.
    pub fn handle(&self, deputy: &DeputyEntry, event: LifeEvent) -> Result<Deferred, SessionError> {
        let mut runner = deputy.life.lock_effects();
        self.perform(deputy, &mut runner, deputy.life.handle(event).unwrap_or_default())
    }

    /// Handles an event of job control, which defers nothing.
    pub fn apply(&self, deputy: &DeputyEntry, event: LifeEvent) -> Result<(), SessionError> {
        let deferred = self.handle(deputy, event)?;
        debug_assert!(deferred.messages.is_empty() && !deferred.fails_job);
        Ok(())
    }

    /// Stops a guest and its deputy for a stop signal.
    pub fn stop(&self, deputy: &DeputyEntry, signal: u32, is_relayed: bool) -> Result<(), SessionError> {
        deputy.status.lock().awaits_continue = false;
        self.apply(
            deputy,
            LifeEvent::StopSignal(self.number, Stop { signal, is_relayed }),
        )
    }

    /// `runner` must have been locked since before the event.
    pub fn perform(
        &self,
        deputy: &DeputyEntry,
        runner: &mut Option<Runner>,
        effects: Vec<Effect>,
    ) -> Result<Deferred, SessionError> {
        let (pid, mut deferred) = (deputy.pid, Deferred::default());
        for effect in effects {
            match effect {
                Effect::Hold => self.node.hold(pid)?,
                Effect::Release => self.node.release(pid)?,
                Effect::Kill => self.node.kill(pid)?,
                Effect::StopDeputy(Stop { signal, is_relayed }) => {
                    let agent = Pid::current();
                    self.channels.tell(
                        deputy,
                        &ToDeputy::Stop {
                            signal,
                            is_relayed,
                            agent,
                        },
                    )?;
                }
                Effect::Trace => match Runner::start(pid) {
                    Ok(started) => *runner = Some(started),
                    // Whatever waits for the deputy fails in time.
                    Err(error) => tracing::warn!(%pid, "its stopped deputy cannot be run: {error}"),
                },
                Effect::Untrace => runner.take().into_iter().for_each(Runner::detach),
                Effect::Deliver(message) => deferred.messages.push(message),
                Effect::FailJob => deferred.fails_job = true,
            }
        }
        Ok(deferred)
    }
}

impl Guests {
    pub(crate) fn life_cycle(&self) -> LifeCycle<'_> {
        LifeCycle {
            number: self.link.number(),
            node: self.link.node(),
            deputies: &self.deputies,
            streams: &self.streams,
            channels: &self.channels,
        }
    }
}
