//! Named locks granted by a single afield daemon.

use std::time::Duration;

use crate::{Error, Hub, LineWriter, seconds, unexpected};

/// Options for acquiring a lock.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct LockOptions {
    /// Whether to take a shared lock instead of an exclusive one.
    pub shared: bool,
    /// Timeout for acquiring the lock. `None` waits forever.
    pub wait: Option<Duration>,
    /// How long the holder retains the lock while its machine is unreachable.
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
    /// Acquires the lock `name`. The returned guard takes ownership of this connection.
    pub fn lock(mut self, name: &str, options: &LockOptions) -> Result<Lock, Error> {
        let token = self.take_lock(name, options)?;
        Ok(Lock {
            hub: self,
            name: name.to_owned(),
            token,
        })
    }

    /// Acquires a lock, calls `work` with its fencing token, and releases the lock.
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
                // `lost` is a notification, so the reply to `unlock` is still to be read.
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
    /// Returns the fencing token, which is higher than that of any previous holder. The protected resource
    /// can reject writes with a token lower than one it has already seen.
    pub fn token(&self) -> u64 {
        self.token
    }

    /// Blocks until the lock is lost. That happens if the lock server exits, or if this machine is
    /// unreachable until the lock's lease expires.
    pub fn wait_until_lost(&mut self) -> Error {
        match self.hub.receive() {
            Ok(_) => Error::Refused(format!("{} was revoked: this machine was cut off", self.name)),
            Err(error) => error,
        }
    }

    /// Returns the connection that owns the lock. Any process with a copy of its descriptor also holds the
    /// lock.
    pub fn connection(&self) -> &Hub {
        &self.hub
    }

    /// Releases the lock and returns the connection for reuse.
    pub fn release(mut self) -> Result<Hub, Error> {
        let line = LineWriter::new("unlock").word(&self.name).finish();
        self.hub.ask(&line, &[])?;
        Ok(self.hub)
    }
}

fn lost(name: &str) -> Error {
    Error::Refused(format!("{name} was revoked: this machine was cut off"))
}
