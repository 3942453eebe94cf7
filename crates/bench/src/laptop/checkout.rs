//! A project's directory on the laptop, and what a command in it costs on the node.
//!
//! Each tool has its own checkouts and its own `HOME`, so that neither profits from the other's caches or disturbs them.

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use afield_text::shell_word;
use serde_json::Value;

use super::setup::{Laptop, Tool};
use crate::Failure;
use crate::edit::recipe::{Recipe, remote_command, variables};
use crate::testbed::{record_on_terminal, run};

/// The [shared connection](super::setup::SHARED), as seen from a checkout.
const SHARED: &str = "-oControlPath=../../master";

/// Commits everything in the current directory.
pub const COMMIT: &str =
    "git add -Af && git -c gc.auto=0 -c user.name=bench -c user.email=bench@example.invalid commit -qm bench";

/// Approves the proposed `afield.toml`. cargo's lock files are proposed only below `HOME`, where a user has them.
const APPROVE: &str =
    r#"mkdir -p "$HOME" && ln -sfn "$CARGO_HOME" "$HOME/.cargo" && "$AFIELD" init --approve"#;

/// The cost of one command.
#[derive(Debug, Clone, Copy)]
pub struct Cost {
    pub milliseconds: f64,
    pub kilobytes_to_node: f64,
    /// As in `afield explain`. Zero for ssh.
    pub waits: f64,
}

pub struct Checkout<'a> {
    laptop: &'a Laptop,
    tool: Tool,
    pub directory: PathBuf,
}

impl<'a> Checkout<'a> {
    /// Creates an empty directory, at a path that the node has never seen.
    pub fn empty(laptop: &'a Laptop, tool: Tool) -> Result<Self, Failure> {
        let parent = laptop.testbed.cluster.directory().join("projects");
        let directory =
            laptop.as_user(|| Ok(tempfile::TempDir::with_prefix_in("project-", parent)?.keep()))?;
        Ok(Self {
            laptop,
            tool,
            directory,
        })
    }

    /// Creates a copy of a real project.
    pub fn of(laptop: &'a Laptop, tool: Tool, recipe: &Recipe) -> Result<Self, Failure> {
        let (checkout, source) = (Self::empty(laptop, tool)?, laptop.as_user(|| recipe.source())?);
        let source = shell_word(&source);
        checkout.at_home(&format!("cp -RP --preserve=mode,timestamps {source}/. ."))?;
        checkout.approve().map(|()| checkout)
    }

    /// Like [`of`](Self::of), in a new git repository.
    pub fn committed(laptop: &'a Laptop, tool: Tool, recipe: &Recipe) -> Result<Self, Failure> {
        let checkout = Self::of(laptop, tool, recipe)?;
        checkout.at_home(&format!("git init -q && {COMMIT}"))?;
        Ok(checkout)
    }

    /// Adds a git worktree of this checkout's last commit.
    pub fn add_worktree(&self) -> Result<Self, Failure> {
        let worktree = Self::empty(self.laptop, self.tool)?;
        let path = shell_word(&worktree.directory);
        self.at_home(&format!("git worktree add --detach {path}"))?;
        worktree.approve().map(|()| worktree)
    }

    /// Approves the `afield.toml`, which is the proposed one unless there is one already.
    pub fn approve(&self) -> Result<(), Failure> {
        match self.tool {
            Tool::Afield => self.at_home(APPROVE),
            Tool::Ssh => Ok(()),
        }
    }

    /// Takes the step `edit` of the project's recipe.
    pub fn edit(&self, recipe: &Recipe) -> Result<(), Failure> {
        let edit = || run(recipe.step("edit").current_dir(&self.directory), None);
        Ok(self.laptop.as_user(edit).map(drop)?)
    }

    /// Runs a script at home, without measuring it.
    pub fn at_home(&self, script: &str) -> Result<(), Failure> {
        Ok(run(&mut self.shell(script)?, None).map(drop)?)
    }

    /// Runs a simple shell command on the node, on a terminal. `options` are for `afield run`.
    pub fn on_node(&self, options: &str, words: &str) -> Result<Cost, Failure> {
        self.record_on_node(options, words).map(|(cost, _)| cost)
    }

    /// Like [`on_node`](Self::on_node), but also returns the output.
    pub fn record_on_node(&self, options: &str, words: &str) -> Result<(Cost, String), Failure> {
        let top = self.laptop.testbed.cluster.directory();
        let script = match self.tool {
            Tool::Afield => {
                format!("echo $$ > ../../pid && exec setsid -c \"$AFIELD\" run --on box {options} {words}")
            }
            Tool::Ssh => {
                let copy = self.job_directory();
                let remote = remote_command(&copy, &self.variables(), words);
                format!(
                    "rsync -a --exclude .git -e 'ssh {SHARED}' ./ box:{} && exec setsid -c ssh {SHARED} -t box {}",
                    shell_word(&copy),
                    shell_word(Path::new(&remote))
                )
            }
        };

        let mut command = self.shell(&script)?;
        let measured = (self.laptop.testbed).account(|| record_on_terminal(&mut command, self.laptop.user()));
        let ((seconds, output), usage) =
            measured.map_err(|error| Failure::Other(format!("{:?} run of `{words}`: {error}", self.tool)))?;

        let waits = match self.tool {
            Tool::Afield => {
                let pid = fs::read_to_string(top.join("pid"))?;
                self.number(&["explain", "--json", pid.trim()], "/all/trips")?
            }
            Tool::Ssh => 0,
        };
        let cost = Cost {
            milliseconds: seconds * 1e3,
            kilobytes_to_node: usage.bytes_to_nodes as f64 / 1e3,
            waits: waits as f64,
        };
        Ok((cost, output))
    }

    /// Runs a simple shell command at home, on a terminal. Returns its time in milliseconds, and its output.
    pub fn record_natively(&self, words: &str) -> Result<(f64, String), Failure> {
        let mut command = self.shell(&format!("exec setsid -c {words}"))?;
        let (seconds, output) = record_on_terminal(&mut command, self.laptop.user())
            .map_err(|error| Failure::Other(format!("native run of `{words}`: {error}")))?;
        Ok((seconds * 1e3, output))
    }

    /// Returns the directory in which a command on the node runs: rsync's copy, or the checkout itself.
    pub fn job_directory(&self) -> PathBuf {
        let name = self.directory.file_name().unwrap_or_default();
        match self.tool {
            Tool::Afield => self.directory.clone(),
            Tool::Ssh => self.laptop.testbed.cluster.directory().join("copy").join(name),
        }
    }

    /// Returns the CPU time that the running agent has used so far.
    pub fn agent_cpu_ms(&self) -> Result<f64, Failure> {
        let pid = self.number(&["agent", "status", "--json"], "/pid")?;
        let time = u32::try_from(pid)
            .ok()
            .and_then(|pid| afield_home_sys::process::cpu_time(afield_linux::Pid::new(pid)));
        let time = time.ok_or_else(|| Failure::workload_command("the agent has exited"))?;
        Ok(time.as_secs_f64() * 1e3)
    }

    /// Returns a number from the JSON output of an afield command. Unlike the agent's socket, that works with any release.
    fn number(&self, words: &[&str], pointer: &str) -> Result<u64, Failure> {
        let output = self.laptop.testbed.cluster.ask(words)?;
        let output: Value = serde_json::from_str(&output).map_err(Failure::workload_command)?;
        let missing = || Failure::Other(format!("`afield {}` reports no {pointer}", words.join(" ")));
        output
            .pointer(pointer)
            .and_then(Value::as_u64)
            .ok_or_else(missing)
    }

    fn variables(&self) -> Vec<(&'static str, OsString)> {
        let home = match self.tool {
            Tool::Afield => "home",
            Tool::Ssh => "copy",
        };
        variables(
            &self.laptop.testbed.cluster.directory().join(home),
            self.laptop.search_path(),
        )
    }

    fn shell(&self, script: &str) -> Result<Command, Failure> {
        let mut command = self.laptop.machine_shell(script)?;
        self.laptop.enter(command.env_clear())?;
        command.envs(self.variables()).current_dir(&self.directory);
        Ok(command)
    }
}
