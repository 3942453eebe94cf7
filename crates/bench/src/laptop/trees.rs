//! The rows in which a job fills or walks a large tree at home. They count waits, so ssh has no part in them.

use std::fs;

use super::Figure;
use super::checkout::{COMMIT, Checkout, Cost};
use super::setup::{Laptop, Network, Tool};
use crate::Failure;
use crate::cluster::output_of;
use crate::edit::recipe::Recipe;
use crate::testbed::Conditions;
use crate::trips::SETTLING_TIME;

const DIRECTORIES: u64 = 1000;
const FILES_PER_DIRECTORY: u64 = 20;

/// The files of each directory in which the two commits differ.
const CHANGED_PER_DIRECTORY: u64 = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Installer {
    Npm,
    Pnpm,
    Uv,
    UvAdd,
}

fn figures(what: &str, cost: Cost) -> Vec<Figure> {
    vec![
        Figure::alone(what, "ms", cost.milliseconds),
        Figure::alone(format!("{what}: waits"), "waits", cost.waits),
    ]
}

/// Installs a project's locked packages from the installer's cache, in a session that has done so before.
pub fn install(laptop: &Laptop, installer: Installer) -> Result<Vec<Figure>, Failure> {
    let (name, options) = match installer {
        Installer::Npm => ("npm", ""),
        Installer::Pnpm => ("pnpm", ""),
        // `afield init` does not propose this directory.
        Installer::Uv => ("uv", "--own .venv"),
        Installer::UvAdd => ("uv-add", ""),
    };
    let recipe = Recipe(name.to_owned());
    if !laptop.as_user(|| Ok(recipe.probe()))? {
        return Ok(Vec::new());
    }
    let checkout = Checkout::of(laptop, Tool::Afield, &recipe)?;
    let words = output_of(recipe.step("tests"))?;

    // The session begins at its real distance, but the run that fills its caches need not take long.
    laptop.disconnect(Network::WIFI)?;
    checkout.on_node(options, "true")?;
    laptop.testbed.set_conditions(Conditions::default())?;
    checkout.on_node(options, &words)?;
    checkout.edit(&recipe)?;
    laptop.testbed.set_conditions(Network::WIFI.conditions())?;

    let mut all = figures("a new tree", checkout.on_node(options, &words)?);
    // The others leave an installed tree alone.
    if installer == Installer::Npm {
        all.extend(figures("replacing it", checkout.on_node(options, &words)?));
    }
    Ok(all)
}

/// Changes a file three directories deep, and runs git natively and on the node. The first round only fills the caches.
pub fn git(laptop: &Laptop) -> Result<Vec<Figure>, Failure> {
    const EDIT: &str = "date +%N >> src/lib/file";
    let ahead = format!("git switch -q main && date +%N > other && {COMMIT} && git switch -qC topic HEAD~");
    let commands = [
        ("commit", EDIT.to_owned(), "git commit -qam edit"),
        ("stash", EDIT.to_owned(), "git stash -q"),
        (
            "rebase",
            format!("{ahead} && {EDIT} && {COMMIT} && {EDIT} && {COMMIT}"),
            "git rebase -q main",
        ),
    ];

    let checkout = Checkout::empty(laptop, Tool::Afield)?;
    checkout.at_home(
        "git init -qb main && git config user.name bench && git config user.email bench@example.invalid",
    )?;
    checkout.approve()?;
    checkout.at_home(&format!(
        "mkdir -p src/lib && {EDIT} && {COMMIT} && git switch -qc topic"
    ))?;
    laptop.disconnect(Network::WIFI)?;

    let mut all = Vec::new();
    for _ in 0..2 {
        all.clear();
        for (what, preparation, words) in &commands {
            checkout.at_home(preparation)?;
            let (native, _) = checkout.record_natively(words)?;
            checkout.at_home(preparation)?;
            let mut measured = figures(what, checkout.on_node("", words)?);
            measured[0].native = Some(native);
            all.extend(measured);
        }
    }
    Ok(all)
}

/// Runs `git status` in two repositories, of which the second has ten times the files.
pub fn status(laptop: &Laptop) -> Result<Vec<Figure>, Failure> {
    let mut all = Vec::new();
    for directories in [DIRECTORIES / 10, DIRECTORIES].map(|usual| laptop.scaled(usual)) {
        let checkout = repository(laptop, directories)?;
        laptop.disconnect(Network::WIFI)?;
        checkout.on_node("", "git --version")?;

        for (state, script) in [("cold", "true"), ("checkout", "git checkout -q HEAD~")] {
            // Until the index is newer than the files, git reads them all.
            checkout.at_home(script)?;
            std::thread::sleep(SETTLING_TIME);
            checkout.at_home("git update-index --refresh")?;

            let what = format!("{} files, {state}", directories * FILES_PER_DIRECTORY);
            let before = checkout.agent_cpu_ms()?;
            all.extend(figures(&what, checkout.on_node("", "git --no-pager status")?));
            let used = checkout.agent_cpu_ms()? - before;
            all.push(Figure::alone(format!("{what}: agent's CPU"), "ms", used));
        }
    }
    Ok(all)
}

/// Creates a repository with two commits.
fn repository(laptop: &Laptop, directories: u64) -> Result<Checkout<'_>, Failure> {
    let checkout = Checkout::empty(laptop, Tool::Afield)?;
    checkout.at_home("git init -q && echo 'contain = true' > afield.toml")?;
    checkout.approve()?;

    let top = &checkout.directory;
    for (files, text) in [
        (FILES_PER_DIRECTORY, "first\n"),
        (CHANGED_PER_DIRECTORY, "second\n"),
    ] {
        laptop.as_user(|| {
            for number in 0..directories {
                let directory = top.join(format!("part{}/module{number}", number / 25));
                fs::create_dir_all(&directory)?;
                (0..files).try_for_each(|file| fs::write(directory.join(format!("{file}.c")), text))?;
            }
            Ok(())
        })?;
        checkout.at_home(COMMIT)?;
    }
    Ok(checkout)
}
