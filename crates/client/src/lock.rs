//! Locks.

use std::time::Duration;

use crate::{Error, Hub, LineWriter, seconds, unexpected};

/// How a lock is to be held.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct LockOptions {
    /// Together with others who share it.
    pub shared: bool,
    /// How long to wait; `None`: for ever.
    pub wait: Option<Duration>,
    /// How long it is kept for a program whose machine is cut off.
    pub lease: Option<Duration>,
}

/// A lock that is held until this value is dropped.
#[derive(Debug)]
pub struct Lock {
    hub: Hub,
    name: String,
    token: u64,
}

impl Hub {
    /// Waits for a lock, which the connection then has.
    pub fn lock(mut self, name: &str, options: &LockOptions) -> Result<Lock, Error> {
        let token = self.take_lock(name, options)?;
        Ok(Lock {
            hub: self,
            name: name.to_owned(),
            token,
        })
    }

    /// Does something under a lock, and gives it back; with its fencing number.
    pub fn with_lock<T>(
        &mut self,
        name: &str,
        options: &LockOptions,
        work: impl FnOnce(u64) -> T,
    ) -> Result<T, Error> {
        let token = self.take_lock(name, options)?;
        let result = work(token);
        let line = LineWriter::new("unlock").word(name).finish();
        let reply = self.ask(&line, &[])?;
        match reply.line().verb() {
            "ok" => Ok(result),
            "lost" => {
                // The request itself is answered, too.
                let _ = self.receive();
                Err(lost(name))
            }
            _ => Err(unexpected(&reply)),
        }
    }

    fn take_lock(&mut self, name: &str, options: &LockOptions) -> Result<u64, Error> {
        let line = LineWriter::new("lock")
            .word(name)
            .flag("shared", options.shared)
            .maybe("wait", seconds(options.wait))
            .maybe("lease", seconds(options.lease));
        let reply = self.ask(&line.finish(), &[])?;
        match (reply.line().verb(), reply.line().number("token")) {
            ("granted", Ok(Some(token))) => Ok(token),
            ("timeout", _) => Err(Error::TimedOut),
            _ => Err(unexpected(&reply)),
        }
    }
}

impl Lock {
    /// The fencing number: higher than that of whoever had the lock before. What the lock protects can refuse a write whose number is lower than one that it
    /// has seen.
    pub fn token(&self) -> u64 {
        self.token
    }

    /// Waits until the lock is lost: this machine was cut off for longer than the lease, or the agent has ended.
    pub fn wait_until_lost(&mut self) -> Error {
        match self.hub.receive() {
            Ok(_) => Error::Refused(format!("{} was revoked: this machine was cut off", self.name)),
            Err(error) => error,
        }
    }

    /// The connection, with which the lock goes: whoever has a copy of the descriptor holds it, too.
    pub fn connection(&self) -> &Hub {
        &self.hub
    }

    /// Gives it back, and the connection for something else.
    pub fn release(mut self) -> Result<Hub, Error> {
        let line = LineWriter::new("unlock").word(&self.name).finish();
        self.hub.ask(&line, &[])?;
        Ok(self.hub)
    }
}

fn lost(name: &str) -> Error {
    Error::Refused(format!("{name} was revoked: this machine was cut off"))
}
