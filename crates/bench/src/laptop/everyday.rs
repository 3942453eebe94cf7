//! The rows in which an everyday tool writes into its checkout: natively, with rsync and ssh, and with afield.

use std::path::Path;
use std::thread::sleep;
use std::time::Duration;

use super::Figure;
use super::checkout::Checkout;
use super::setup::{Laptop, Network, Tool};
use crate::cluster::output_of;
use crate::edit::recipe::Recipe;
use crate::testbed::Conditions;
use crate::trips::SETTLING_TIME;
use crate::trips::edit::WARM_UP_RUNS;
use crate::{Failure, LinkProfile, repeat};

/// The link of the runs that fill the caches, which need not take long.
const WARM_UP_LINE: LinkProfile = LinkProfile {
    delay: Duration::from_millis(2),
    rate: None,
};

/// The time between saving a file and starting the tool. It also makes the results newer than the edit on a coarse clock.
const PAUSE: Duration = Duration::from_millis(200);

/// A tool's project, with a checkout for each contender.
pub struct Everyday<'a> {
    laptop: &'a Laptop,
    recipe: Recipe,
    /// The tool's command.
    words: String,
    /// Further options of `afield run`.
    options: String,
    native: Checkout<'a>,
    ssh: Checkout<'a>,
    afield: Checkout<'a>,
}

impl<'a> Everyday<'a> {
    /// Creates the checkouts, fills all caches, and leaves the link as `line`, or as Wi-Fi without one.
    pub fn prepare(
        laptop: &'a Laptop,
        recipe: Recipe,
        options: &str,
        line: Option<LinkProfile>,
    ) -> Result<Self, Failure> {
        laptop.as_user(|| recipe.require())?;
        let create = |tool| Checkout::committed(laptop, tool, &recipe);
        let project = Self {
            laptop,
            words: output_of(recipe.step("tests"))?,
            options: format!("{options} --"),
            native: create(Tool::Ssh)?,
            ssh: create(Tool::Ssh)?,
            afield: create(Tool::Afield)?,
            recipe,
        };
        sleep(SETTLING_TIME);

        let set_link = |line: Option<LinkProfile>| {
            let wifi = Network::WIFI.conditions();
            let lines = line.map_or(wifi.lines, |line| [line; 2]);
            laptop.testbed.set_conditions(Conditions { lines, ..wifi })
        };

        // The session begins at its real distance.
        laptop.disconnect(Network::WIFI)?;
        set_link(line)?;
        project.afield.on_node(&project.options, "true")?;

        set_link(Some(WARM_UP_LINE))?;
        repeat(WARM_UP_RUNS, || project.measure())?;
        set_link(line)?;
        Ok(project)
    }

    /// Edits each checkout and runs the tool there. Fails unless all get the same result.
    pub fn measure(&self) -> Result<Vec<Figure>, Failure> {
        let edit = |checkout: &Checkout<'_>| checkout.edit(&self.recipe).map(|()| sleep(PAUSE));

        edit(&self.native)?;
        let (native, output) = self.native.record_natively(&self.words)?;
        let expected = self.result("the native run", &self.native.directory, &output)?;

        let on_node = |who, checkout| {
            edit(checkout)?;
            let (cost, output) = checkout.record_on_node(&self.options, &self.words)?;
            let result = self.result(who, &checkout.job_directory(), &output)?;
            match first_difference(&result, &expected) {
                None => Ok(cost),
                Some(lines) => Err(Failure::Other(format!("{who} has a wrong result: {lines}"))),
            }
        };
        let (ssh, afield) = (on_node("ssh", &self.ssh)?, on_node("afield", &self.afield)?);

        Ok(vec![
            Figure {
                native: Some(native),
                ..Figure::new("after an edit", "ms", [afield.milliseconds, ssh.milliseconds])
            },
            Figure::alone("after an edit: waits", "waits", afield.waits),
        ])
    }

    /// Takes the step `result` of the recipe, for a run in `directory` that has printed `output`.
    fn result(&self, who: &str, directory: &Path, output: &str) -> Result<String, Failure> {
        let mut step = self.recipe.step("result");
        step.env("OUTPUT", output).current_dir(directory);
        let step = self.laptop.as_user(|| step.output())?;

        match step.status.success() {
            true => Ok(String::from_utf8_lossy(&step.stdout).into()),
            false => Err(Failure::Other(format!(
                "{who} has a missing or outdated result. {}",
                String::from_utf8_lossy(&step.stderr).trim()
            ))),
        }
    }
}

fn first_difference(result: &str, expected: &str) -> Option<String> {
    let end = ["(the end)"];
    let mut pairs = result.lines().chain(end).zip(expected.lines().chain(end));
    let (found, native) = pairs.find(|(found, native)| found != native)?;
    Some(format!("`{found}` where the native run has `{native}`"))
}
