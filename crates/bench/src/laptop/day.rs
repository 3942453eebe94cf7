//! The rows in which a real project is edited and tested, in each state that a working day leaves the node in.

use std::io;
use std::path::Path;
use std::time::{Duration, Instant};

use afield_text::shell_word;

use super::Figure;
use super::checkout::{Checkout, Cost};
use super::setup::{Laptop, Network, Tool};
use crate::cluster::output_of;
use crate::edit::recipe::Recipe;
use crate::trips::SETTLING_TIME;
use crate::trips::edit::WARM_UP_RUNS;
use crate::{Failure, sys};

const SIGNAL_INTERVAL: Duration = Duration::from_millis(200);

/// A project, with a checkout for each tool.
pub struct Day<'a> {
    laptop: &'a Laptop,
    recipe: Recipe,
    /// ssh's, and afield's.
    checkouts: [Checkout<'a>; 2],
    /// Whether the checkouts have been configured and built on the node.
    is_built: bool,
    /// The number of runs since the agent was started.
    runs: u32,
}

impl<'a> Day<'a> {
    pub fn new(laptop: &'a Laptop, recipe: Recipe) -> Result<Self, Failure> {
        let create = |tool| Checkout::committed(laptop, tool, &recipe);
        Ok(Self {
            checkouts: [create(Tool::Ssh)?, create(Tool::Afield)?],
            laptop,
            recipe,
            is_built: false,
            runs: 0,
        })
    }

    /// The very first run, on a node that has only afield itself. Both tools log in.
    pub fn first(&mut self) -> Result<Vec<Figure>, Failure> {
        *self = Self::new(self.laptop, self.recipe.clone())?;
        let created = Instant::now();
        self.laptop.reset_node()?;
        self.laptop.disconnect(Network::WIFI)?;

        let costs = self.build(&self.checkouts, created)?;
        (self.is_built, self.runs) = (true, 1);
        Ok(self.figures(costs))
    }

    pub fn repeated(&mut self) -> Result<Vec<Figure>, Failure> {
        self.warm_up(WARM_UP_RUNS)?;
        self.edit_and_test().map(|costs| self.figures(costs))
    }

    /// A run after `length` without any. Only ssh's connection is closed on purpose.
    pub fn after_break(&mut self, length: Duration) -> Result<Vec<Figure>, Failure> {
        self.warm_up(WARM_UP_RUNS)?;
        self.laptop.log_out()?;
        sleep_until(Instant::now() + length)?;
        self.edit_and_test().map(|costs| self.figures(costs))
    }

    /// A run in which both tools log in, and the node has only what is on its disk.
    pub fn after_stop(&mut self) -> Result<Vec<Figure>, Failure> {
        self.warm_up(0)?;
        self.laptop.disconnect(Network::WIFI)?;
        self.runs = 0;
        self.edit_and_test().map(|costs| self.figures(costs))
    }

    /// The first run in a new worktree, while both tools are connected.
    pub fn in_worktree(&mut self) -> Result<Vec<Figure>, Failure> {
        self.warm_up(WARM_UP_RUNS)?;
        let [ssh, afield] = &self.checkouts;
        let worktrees = [ssh.add_worktree()?, afield.add_worktree()?];
        self.build(&worktrees, Instant::now())
            .map(|costs| self.figures(costs))
    }

    /// Builds the project if necessary, and runs its tests until the agent has seen them `runs` times.
    fn warm_up(&mut self, runs: u32) -> Result<(), Failure> {
        if !self.is_built {
            let created = Instant::now();
            self.laptop.disconnect(Network::GIGABIT)?;
            self.build(&self.checkouts, created)?;
            // A rebuild uses other files than the first build, and home has to know them too.
            self.edit_and_test()?;

            self.laptop.disconnect(Network::WIFI)?;
            (self.is_built, self.runs) = (true, 0);
        }

        while self.runs < runs {
            self.edit_and_test()?;
        }
        Ok(())
    }

    /// Configures checkouts that were `created` a moment ago, and runs their tests.
    fn build(&self, [ssh, afield]: &[Checkout<'_>; 2], created: Instant) -> Result<[Cost; 2], Failure> {
        let (configure, tests) = (self.command("configure")?, self.command("tests")?);
        let words = match &*configure {
            "true" => tests,
            _ => format!(
                "sh -c {}",
                shell_word(Path::new(&format!("{configure} && {tests}")))
            ),
        };

        let by_ssh = ssh.on_node("", &words)?;
        sleep_until(created + SETTLING_TIME)?;
        Ok([by_ssh, afield.on_node("", &words)?])
    }

    fn edit_and_test(&mut self) -> Result<[Cost; 2], Failure> {
        let tests = self.command("tests")?;
        let cycle = |checkout: &Checkout<'_>| {
            checkout.edit(&self.recipe)?;
            checkout.on_node("", &tests)
        };

        let [ssh, afield] = &self.checkouts;
        let costs = [cycle(ssh)?, cycle(afield)?];
        self.runs += 1;
        Ok(costs)
    }

    fn command(&self, step: &str) -> Result<String, Failure> {
        output_of(self.recipe.step(step))
    }

    fn figures(&self, [ssh, afield]: [Cost; 2]) -> Vec<Figure> {
        let name = &self.recipe.0;
        vec![
            Figure::new(name, "ms", [afield.milliseconds, ssh.milliseconds]),
            Figure::new(
                format!("{name}: to the node"),
                "kB",
                [afield.kilobytes_to_node, ssh.kilobytes_to_node],
            ),
            Figure::alone(format!("{name}: waits"), "waits", afield.waits),
        ]
    }
}

fn sleep_until(end: Instant) -> io::Result<()> {
    while let Some(left) = end.checked_duration_since(Instant::now()) {
        if sys::termination_requested() {
            return Err(io::Error::other("stopped by a signal"));
        }
        std::thread::sleep(left.min(SIGNAL_INTERVAL));
    }
    Ok(())
}
