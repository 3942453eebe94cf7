//! An interactive bash on the node, at whose prompt the benchmark types.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags};

use super::setup::{Laptop, Tool};
use crate::Failure;
use crate::cluster::Program;
use crate::delay::poll_until;
use crate::testbed::open_terminal;

const ECHO_TIME_MAX: Duration = Duration::from_mins(1);
const KEY_PAUSE: Duration = Duration::from_millis(150);
const WARM_UP_KEYS: usize = 3;

pub struct Shell {
    _process: Program,
    terminal: File,
}

impl Shell {
    /// With ssh, the shell has a connection of its own.
    pub fn open(laptop: &Laptop, tool: Tool) -> Result<Self, Failure> {
        let [terminal, peer] = laptop.as_user(open_terminal)?;
        let prefix = match tool {
            Tool::Afield => format!("{} --quiet", tool.prefix()),
            Tool::Ssh => "ssh -t box".to_owned(),
        };
        let mut command = laptop.at_home(&format!(
            "exec setsid -c {prefix} env PS1=% HISTFILE= bash --norc"
        ))?;
        command
            .env("TERM", "xterm")
            .stdin(peer.try_clone()?)
            .stdout(peer.try_clone()?)
            .stderr(peer);
        let mut shell = Self {
            _process: Program::spawn(&mut command)?,
            terminal: terminal.into(),
        };
        drop(command);

        shell.expect(b'%')?;
        for _ in 0..WARM_UP_KEYS {
            shell.echo_ms()?;
        }
        Ok(shell)
    }

    /// Types a key after a pause, and returns the time until it appears.
    pub fn echo_ms(&mut self) -> io::Result<f64> {
        std::thread::sleep(KEY_PAUSE);
        let start = Instant::now();
        self.terminal.write_all(b"z")?;
        self.expect(b'z')?;
        Ok(start.elapsed().as_secs_f64() * 1e3)
    }

    fn expect(&mut self, byte: u8) -> io::Result<()> {
        let (deadline, mut output) = (Instant::now() + ECHO_TIME_MAX, [0; 4096]);
        while poll_until(&mut [PollFd::new(&self.terminal, PollFlags::IN)], Some(deadline))? {
            let count = self.terminal.read(&mut output)?;
            if output[..count].contains(&byte) {
                return Ok(());
            }
        }
        Err(io::Error::other("the shell on the node does not respond"))
    }
}
