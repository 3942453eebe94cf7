//! Tests the documented ways to set up a node. The commands are read from the manual, so that its pages and
//! the product cannot drift apart.

mod apparmor;
mod containers;
mod slurm;
mod versions;

use std::fs;
use std::time::Duration;

use afield_e2e::{Arena, Job, Mode};

const PAGES: &str = concat!(
    include_str!("../../../../../docs/reference/nodes.md"),
    include_str!("../../../../../docs/guides/clusters.md")
);

const TIME_MAX: Duration = Duration::from_mins(2);

/// Returns the code block in [`PAGES`] that starts with `start`.
fn recipe(start: &str) -> &'static str {
    let at = PAGES.find(&format!("\n{start}")).expect("a documented recipe");
    PAGES[at..].split("```").next().unwrap().trim()
}

/// Creates a test fixture for an unprivileged user, with this text as afield's configuration file.
fn arena_with(configuration: &str) -> Arena {
    let arena = Arena::new(Mode::EMBEDDED);
    arena.make_folder(&arena.config().join("afield"));
    fs::write(arena.config().join("afield/config.toml"), configuration).unwrap();
    arena
}

/// Returns a job that runs `text` at home. Its `PATH` has afield and the scratch directory.
fn script(arena: &Arena, text: &str) -> Job {
    let mut job = Job::new(TIME_MAX);
    let text = format!(
        "export WORK=$PWD PATH=$PWD:{}:$PATH\n{text}",
        arena.bin().display()
    );
    job.arguments = ["sh", "-ec", &text].map(Into::into).to_vec();
    job
}
