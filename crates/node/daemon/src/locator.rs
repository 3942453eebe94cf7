//! Lets a home that logs in again find the daemon that has its session.
//!
//! The daemon's state directory cannot do that: it lies in a cache, which may be cleared at any time, and one ssh name may
//! lead to several machines. So the first [bridge](crate::bridge) gives home a locator, which home passes to later ones.

use std::fmt;
use std::io;
use std::net::{Ipv4Addr, TcpStream};

use afield_linux::{Pid, proc};

use crate::bridge::file_name_of;
use crate::journal::Process;

/// Identifies a running daemon. Its text consists of letters, digits, `-` and `:`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Locator {
    machine: String,
    boot: String,
    pub(crate) daemon: Process,
    port: u16,
}

impl Locator {
    pub(crate) fn new(daemon: Pid, port: u16) -> io::Result<Self> {
        // A daemon in another pid namespace can be found only through its state directory.
        let unknown = Process {
            pid: daemon,
            start: 0,
        };
        Ok(Self {
            machine: this_machine(),
            boot: file_name_of(&proc::boot_id()?),
            daemon: Process::of(daemon).unwrap_or(unknown),
            port,
        })
    }

    pub fn parse(text: &str) -> Option<Self> {
        let [machine, boot, pid, start, port] = Vec::from_iter(text.split(':')).try_into().ok()?;
        Some(Self {
            machine: machine.to_owned(),
            boot: boot.to_owned(),
            daemon: Process {
                pid: pid.parse().ok()?,
                start: start.parse().ok()?,
            },
            port: port.parse().ok()?,
        })
    }

    /// Returns whether the daemon runs on this machine, whatever that is called now.
    pub(crate) fn is_here(&self) -> bool {
        proc::boot_id().is_ok_and(|boot| file_name_of(&boot) == self.boot) && self.daemon.is_alive()
    }

    /// Returns the names of this machine and of the daemon's, if they differ.
    pub fn other_machine(&self) -> Option<(String, &str)> {
        Some((this_machine(), self.machine.as_str())).filter(|(this, its)| this != its)
    }

    pub(crate) fn connect(&self) -> io::Result<TcpStream> {
        let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, self.port))?;
        stream.set_nodelay(true)?;
        Ok(stream)
    }
}

impl fmt::Display for Locator {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Process { pid, start } = self.daemon;
        write!(
            formatter,
            "{}:{}:{pid}:{start}:{}",
            self.machine, self.boot, self.port
        )
    }
}

fn this_machine() -> String {
    file_name_of(&rustix::system::uname().nodename().to_string_lossy())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_intact_locator_names_its_daemon() {
        let own = Locator::new(Pid::current(), 7).unwrap();
        assert!(own.is_here() && own.other_machine().is_none());
        assert_eq!(Locator::parse(&own.to_string()).as_ref(), Some(&own));

        let mut random = fastrand::Rng::with_seed(0);
        for _ in 0..1000 {
            let mut text = own.to_string();
            text.insert(
                random.usize(..=text.len()),
                random.choice([':', 'x', '-', 'é']).unwrap(),
            );
            let damaged = Locator::parse(&text);
            assert!(
                damaged.is_none_or(|it| !it.is_here() || it.other_machine().is_some()),
                "{text}"
            );
        }
    }
}
