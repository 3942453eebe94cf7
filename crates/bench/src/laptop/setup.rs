//! The simulated laptop, its node, and the two ways to run a command there.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::num::NonZeroU64;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use rustix::process::Signal;

use crate::cluster::Program;
use crate::spread::peers::start_sshd;
use crate::testbed::{Accounts, Capacity, Conditions, Machine, Testbed, User, run, wait_until};
use crate::{Failure, LinkProfile, own_program};

/// Makes afield, rsync and the benchmark use only the simulated node's configuration. Its directory is first in `PATH`.
const SSH: &str = "#!/bin/sh\nPATH=${PATH#*:}\nexec ssh -F \"${0%/*}/../ssh_config\" \"$@\"\n";

const CONFIGURATION: &str = "[node.box]\naddress = \"ssh://box\"\noptions = \"priority=normal,cache=40G\"\n";

/// The ssh option for a connection that stays open.
pub const SHARED: &str = "-oControlPath=../master";

#[derive(Debug, Clone, Copy)]
pub struct Network {
    /// From home, and to home.
    megabits: [u64; 2],
    loss: f64,
    fades: bool,
}

impl Network {
    pub const WIFI: Self = Self {
        megabits: [20, 100],
        loss: 0.0,
        fades: false,
    };
    pub const GIGABIT: Self = Self {
        megabits: [1000; 2],
        ..Self::WIFI
    };
    pub const LOSSY: Self = Self {
        loss: 0.01,
        fades: true,
        ..Self::WIFI
    };
    pub const CUT: Self = Self {
        loss: 1.0,
        ..Self::WIFI
    };

    pub fn conditions(self) -> Conditions {
        let line = |megabits| LinkProfile {
            delay: Duration::from_millis(15),
            rate: NonZeroU64::new(megabits * 125_000),
        };
        Conditions {
            lines: self.megabits.map(line),
            loss: self.loss,
            fades: self.fades,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tool {
    Afield,
    Ssh,
}

/// Takes `N` measurements with each tool, and returns a pair for each.
pub fn compare<const N: usize>(
    measure: impl Fn(Tool) -> Result<[f64; N], Failure>,
) -> Result<[[f64; 2]; N], Failure> {
    let (afield, ssh) = (measure(Tool::Afield)?, measure(Tool::Ssh)?);
    Ok(std::array::from_fn(|index| [afield[index], ssh[index]]))
}

pub struct Laptop {
    /// A machine that only the node can reach.
    pub server: Machine,
    pub testbed: Testbed,
    /// The working directory at home. That of ssh's commands is `../copy`.
    pub work: PathBuf,
    percent: u32,
    is_contained: bool,
    _sshd: Vec<Program>,
}

impl Laptop {
    pub fn start(percent: u32, is_contained: bool, user: Option<User>) -> Result<Self, Failure> {
        let capacity = Capacity {
            quota: None,
            ..Capacity::anywhere(1.0)?
        };
        let accounts = Accounts {
            home: user,
            node: user,
            ..Accounts::default()
        };
        let testbed = Testbed::start_as(accounts, &[capacity.clone(), capacity], true)?;
        let top = testbed.cluster.directory();
        user.map_or(Ok(()), |user| user.give(top))?;
        for directory in ["bin", "work", "projects", "copy"] {
            User::act(user, || fs::create_dir(top.join(directory)))?;
        }
        let sshd = start_sshd(&testbed)?;

        fs::write(top.join("bin/ssh"), SSH)?;
        fs::set_permissions(top.join("bin/ssh"), fs::Permissions::from_mode(0o755))?;
        fs::write(top.join("home/afield/config.toml"), CONFIGURATION)?;
        let (address, usual) = (
            testbed.nodes[0].address,
            fs::read_to_string(top.join("ssh_config"))?,
        );
        fs::write(
            top.join("ssh_config"),
            format!("HostName {address}\nControlPersist yes\n{usual}"),
        )?;

        let laptop = Self {
            server: testbed.add_server()?,
            work: top.join("work"),
            testbed,
            percent,
            is_contained,
            _sshd: sshd,
        };
        laptop.install_afield().map(|()| laptop)
    }

    /// Runs a first job, which copies afield to the node.
    fn install_afield(&self) -> Result<(), Failure> {
        let script = "bash -c 'cat /dev/null; dd --version; env true'";
        self.prepare(&mut self.on_node(Tool::Afield, "", script)?)
    }

    /// Returns the account on both machines. `None` is root.
    pub fn user(&self) -> Option<User> {
        self.testbed.cluster.accounts.home
    }

    /// Calls `work` under that account, outside the simulated machines.
    pub fn as_user<T: Send>(&self, work: impl FnOnce() -> io::Result<T> + Send) -> io::Result<T> {
        User::act(self.user(), work)
    }

    /// Applies `--percent` to a size or duration.
    pub fn scaled(&self, usual: u64) -> u64 {
        (usual * u64::from(self.percent)).div_ceil(100)
    }

    /// Changes the link, and reconnects, because TCP would take a while to forget the previous one.
    pub fn set_network(&self, network: Network) -> Result<(), Failure> {
        self.disconnect(network)?;
        compare(|tool| Ok([run(&mut self.on_node(tool, "", "true")?, None)?])).map(drop)
    }

    /// Stops the agent, closes ssh's connection, and changes the link.
    pub fn disconnect(&self, network: Network) -> Result<(), Failure> {
        self.testbed.set_conditions(Conditions::default())?;
        self.testbed.cluster.ask(&["agent", "stop", "--force"])?;
        self.log_out()?;
        Ok(self.testbed.set_conditions(network.conditions())?)
    }

    /// Closes ssh's connection, if it is open.
    pub fn log_out(&self) -> Result<(), Failure> {
        self.run(&format!("[ ! -e ../master ] || ssh {SHARED} -O exit box"))?;
        Ok(wait_until("ssh to close its connection", || {
            Ok(!self.work.join("../master").try_exists()?)
        })?)
    }

    /// Stops the agent, and afield's processes on the node.
    pub fn stop_both_sides(&self) -> Result<(), Failure> {
        self.testbed.cluster.ask(&["agent", "stop", "--force"])?;

        let (node, cache) = (
            &self.testbed.nodes[0],
            fs::canonicalize(self.testbed.cluster.directory())?,
        );
        let is_afield =
            |pid| fs::read_link(format!("/proc/{pid}/exe")).is_ok_and(|program| program.starts_with(&cache));
        node.signal(Signal::TERM, is_afield)?;
        Ok(wait_until("the node's daemon to exit", || {
            Ok(!node.processes().any(is_afield))
        })?)
    }

    /// Makes the node one that has just been added: both sides forget what they have cached.
    pub fn reset_node(&self) -> Result<(), Failure> {
        self.stop_both_sides()?;
        self.run("cd .. && rm -rf .cache copy/.cache home/.cache home/cache home/asked")?;
        self.install_afield()
    }

    /// Runs a command that is not measured, and leaves the link unlimited.
    pub fn prepare(&self, command: &mut Command) -> Result<(), Failure> {
        self.testbed.set_conditions(Conditions::default())?;
        run(command, None)?;
        Ok(())
    }

    /// Returns a command that runs `script` at home.
    pub fn at_home(&self, script: &str) -> Result<Command, Failure> {
        let mut command = self.machine_shell(script)?;
        self.enter(&mut command)?;
        // A login by ssh has no locale either.
        command.current_dir(&self.work).env("LC_ALL", "C");
        Ok(command)
    }

    /// Like [`at_home`](Self::at_home), but with the benchmark's own environment and directory.
    pub fn machine_shell(&self, script: &str) -> io::Result<Command> {
        let mut command = self.testbed.home.command_as(self.user(), "sh")?;
        command.args(["-c", script, "sh"]);
        Ok(command)
    }

    /// Sets the variables with which a script at home reaches the node.
    pub fn enter(&self, command: &mut Command) -> Result<(), Failure> {
        self.testbed.cluster.enter(command);
        command
            .env("PATH", self.search_path())
            .env("AFIELD", own_program()?)
            .env("MODE", if self.is_contained { "--contain" } else { "--stay" })
            .env(
                "XDG_STATE_HOME",
                self.testbed.cluster.directory().join("home/state"),
            );
        Ok(())
    }

    pub fn search_path(&self) -> OsString {
        let mut path = self.testbed.cluster.directory().join("bin:").into_os_string();
        path.extend(std::env::var_os("PATH"));
        path
    }

    /// Runs `script` at home, and returns its time in seconds.
    pub fn run(&self, script: &str) -> Result<f64, Failure> {
        Ok(run(&mut self.at_home(script)?, None)?)
    }

    /// Returns a command that runs `script` on the node. `options` are for `afield run`.
    pub fn on_node(&self, tool: Tool, options: &str, script: &str) -> Result<Command, Failure> {
        let mut command = self.at_home(&match tool {
            Tool::Afield => format!("exec {} {options} sh -c \"$1\"", tool.prefix()),
            Tool::Ssh => format!("exec {} \"cd ~/copy || exit; $1\"", tool.prefix()),
        })?;
        command.arg(script);
        Ok(command)
    }

    /// Creates a file at home that neither compression nor a cache helps with.
    pub fn create_random(&self, name: &str, bytes: u64) -> io::Result<()> {
        // A node does not cache the new files of other users.
        let path = self.work.join(name);
        let (mut file, random) = (self.as_user(|| File::create(path))?, File::open("/dev/urandom")?);
        io::copy(&mut random.take(bytes), &mut file)?;
        file.sync_all()
    }
}

impl Tool {
    /// Returns the words with which a script at home runs a program on the node.
    pub fn prefix(self) -> String {
        match self {
            Self::Afield => "\"$AFIELD\" run --on box $MODE".to_owned(),
            Self::Ssh => format!("ssh {SHARED} box"),
        }
    }
}
