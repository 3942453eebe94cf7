//! Adds the options of an approved `afield.toml` to those of `afield run`.
//!
//! The user's options and settings always win. A message names whatever yields, because the job then sees other files.
//! It is not repeated while the project's jobs leave out the same things.
//!
//! | with | left out |
//! |---|---|
//! | `--spread`, `--retry`, `--checkpoint-every`, `--encrypt`, `--scratch`, `--audit` | the whole file |
//! | `--fallback`, if the node is down or home has a build behind a volume | the whole file |
//! | a node that afield chooses, as for `--on any` | the volumes |
//! | `--read-only`, `--hide`, `--allow`, or another directory of the node | each volume that it would conflict with |
//! | a symbolic link or a file in a path | that path |
//! | `--no-network`, or a restricted node without `network` | the ports |
//! | `--publish` or `--home-port` | each entry that has one of their ports, without a message |

use std::cell::RefCell;
use std::fmt::Display;
use std::io::ErrorKind;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use afield_confine::copies::has_other_files;
use afield_confine::paths::enters;
use afield_deputy::run::program;
use afield_link::ports::PortPair;
use afield_link::resources::NodeDirectory;
use afield_proto::print_notice;
use afield_text::{printable, shell_word};
use afield_view::notice_history::NoticeHistory;

use super::{gradle, tracked};
use crate::cli::Run;
use crate::command::resources::{self, target_of};
use crate::command::{absolute, fallback, nested, view};
use crate::config::ports::Publish;
use crate::config::project::{self, Approval, CACHES, Contain, Project, ProjectFile};
use crate::config::{ConfigError, Options, Settings, Source, copy_patterns};
use crate::failure::Failure;

/// Exists only in a sandbox.
const SANDBOX_MARK: &str = "/.afield/proc";

/// `common` has the options of every command.
pub fn apply(run: &mut Run, common: &mut Options) -> Result<(), Failure> {
    // A directory that has been removed is in no project.
    let Ok(directory) = std::env::current_dir() else {
        return Ok(());
    };
    if run.no_project || project::is_ignored()? || is_within_job() {
        return Ok(());
    }

    let options = Options {
        on: run.on.clone(),
        spread: run.spread,
        fallback: run.fallback,
        view: run.view.clone(),
        contain: run.contain.clone(),
        ..common.clone()
    };
    let settings = Settings::load(&options)?;
    let (file, whereabouts) = match locate(&directory, &settings) {
        Ok(Some(found)) => found,
        Ok(None) => return Ok(()),
        // Another user's file in `/tmp` must stop no job.
        Err(error) => {
            print_notice(printable(&format!("ignoring {error}")));
            return Ok(());
        }
    };

    let mut merger = Merger {
        run,
        file,
        whereabouts,
        settings,
        options,
        notes: RefCell::default(),
    };
    let result = merger.merge(&directory);
    merger.print_notes();
    common.is_fallback_decided = merger.options.is_fallback_decided;
    result
}

/// Where the file is that the user may expect to apply.
enum Whereabouts {
    InProject,
    /// In the main checkout, or above the job's linked worktree.
    OutsideWorktree,
    /// Only its approval is left.
    Removed,
}

fn locate(directory: &Path, settings: &Settings) -> Result<Option<(ProjectFile, Whereabouts)>, ConfigError> {
    if let Some(file) = ProjectFile::find(directory)? {
        return Ok(Some((file, Whereabouts::InProject)));
    }
    if let Some(file) = ProjectFile::outside_worktree(directory)? {
        return Ok(Some((file, Whereabouts::OutsideWorktree)));
    }
    Ok(ProjectFile::removed(directory, settings)?.map(|file| (file, Whereabouts::Removed)))
}

/// Returns whether this command becomes part of a job that already has its options.
fn is_within_job() -> bool {
    nested::is_within_job() || Path::new(SANDBOX_MARK).exists()
}

struct Merger<'a> {
    run: &'a mut Run,
    file: ProjectFile,
    whereabouts: Whereabouts,
    /// These two are without the file's additions.
    settings: Settings,
    options: Options,
    notes: RefCell<Vec<String>>,
}

impl Merger<'_> {
    fn merge(&mut self, directory: &Path) -> Result<(), Failure> {
        let on = &self.settings.on;
        let may_leave =
            self.is_queued() || self.settings.spread.value || !self.run.view.devices.request().is_empty();
        if on.value == "home" || on.source == Source::Default && !may_leave {
            return Ok(());
        }

        let absence = match self.whereabouts {
            Whereabouts::InProject => None,
            Whereabouts::OutsideWorktree => {
                Some("ignored, because this worktree needs its own copy of the file: run `afield init` here")
            }
            Whereabouts::Removed => Some(
                "is missing, so the job runs without the project's container and volumes; restore the file, \
                 or end this warning with `afield init --revoke`",
            ),
        };
        if let Some(text) = absence {
            self.warn(text);
            return Ok(());
        }

        match (self.file.approval(&self.settings)?, self.conflict()) {
            (Approval::Missing, _) => self.warn("ignored until you approve it with `afield init`"),
            (Approval::Outdated, _) => {
                self.warn("has changed, and is ignored until you approve it with `afield init`")
            }
            (Approval::Valid, Some(option)) => self.note(format!(
                "ignored because of {option}; such a job runs without the project's container and volumes"
            )),
            (Approval::Valid, None) => {
                let project = self.file.parse()?;
                project.warnings().into_iter().for_each(|text| self.note(text));
                if self.yields_to_fallback(&project)? {
                    return Ok(());
                }
                self.run.view.private_tmp |= project.private_tmp;
                self.add_volumes(&project, directory)?;
                self.add_own(&project, directory);
                self.add_containment(&project)?;
                self.check_gradle();
            }
        }
        Ok(())
    }

    /// Says in every job, even a quiet one, why it may see other files than the user expects.
    fn warn(&self, text: impl Display) {
        print_notice(printable(&format!("{}: {text}", self.file.name())));
    }

    fn note(&self, text: impl Display) {
        self.notes.borrow_mut().push(text.to_string());
    }

    fn print_notes(&self) {
        if !self.run.reports.quiet {
            let history = NoticeHistory::new(&self.settings.state);
            for text in history.news(&self.file.name(), self.notes.take()) {
                self.warn(text);
            }
        }
    }

    fn is_queued(&self) -> bool {
        self.run.queue || self.run.priority.is_some()
    }

    /// Returns an option that may take the job to another machine, or that must see all of its files.
    fn conflict(&self) -> Option<&'static str> {
        let (run, settings) = (&self.run, &self.settings);
        let (storage, layers) = (&run.view.storage, &settings.layers);
        let has_scratch = !storage.scratch.is_empty()
            || storage.scratch_dir.is_some()
            || !storage.scratch_writable.is_empty()
            || !layers.scratch.is_empty();

        let conflicts = [
            (settings.spread.value, "--spread"),
            (run.retry.is_some_and(|count| count > 0), "--retry"),
            (run.periodic.checkpoint_every.is_some(), "--checkpoint-every"),
            (
                !storage.encrypt.is_empty() || !layers.encrypt.is_empty(),
                "--encrypt",
            ),
            (has_scratch, "--scratch"),
            (run.view.audit.is_some() || layers.audit.is_some(), "--audit"),
        ];
        conflicts
            .into_iter()
            .find_map(|(is_set, option)| is_set.then_some(option))
    }

    /// Returns whether a job with `--fallback` does without the file. Asks the node now, since the file would tie the job to it.
    fn yields_to_fallback(&mut self, project: &Project) -> Result<bool, Failure> {
        if !self.settings.fallback.value {
            return Ok(false);
        }

        // cargo's runner is started for what home has built, which a volume would hide.
        let mut volumes = project.volumes.iter().map(toml::Spanned::get_ref);
        if let Some(entry) = volumes.find(|entry| has_other_files(&self.path_of(entry), &self.settings.state))
        {
            self.note(format!(
                "ignored because of --fallback, since home has its own files in `{}`; the job still runs \
                 on the node, and sees those files instead of the volume",
                entry.display()
            ));
            return Ok(true);
        }

        fallback::apply(self.run.reports.quiet, &mut self.options)?;
        self.run.on.clone_from(&self.options.on);
        Ok(self.run.on.as_deref() == Some("home"))
    }

    fn path_of(&self, entry: &Path) -> PathBuf {
        match entry.strip_prefix(CACHES) {
            Ok(inner) => target_of(CACHES.as_ref()).join(inner),
            Err(_) => self.file.root.join(entry),
        }
    }

    /// Returns the absolute path of an entry. The approval does not cover symbolic links, which a `git pull` can add.
    fn locate(&self, entry: &Path) -> Option<PathBuf> {
        let path = self.path_of(entry);
        let target = target_of(&path);
        if target != path || !may_be_directory(&path) {
            self.note(format!(
                "`{}` is left out: its path has a symbolic link, or it is not a directory",
                entry.display()
            ));
            return None;
        }
        Some(target)
    }

    fn add_volumes(&mut self, project: &Project, directory: &Path) -> Result<(), Failure> {
        let (settings, given) = (&self.settings, &self.options.view);
        if project.volumes.is_empty() {
            return Ok(());
        }
        if resources::is_node_open(true, self.is_queued(), settings, &self.options)? {
            self.note(
                "the volumes are left out: each node has its own, and afield chooses the node for \
                this job; to use them, name a node with `--on`",
            );
            return Ok(());
        }

        let mut view = view::rules_only(given, settings, directory)?;
        view.resources =
            resources::requested(&given.resources, settings.saved_directories(&settings.on.value))?;
        let mut added = Vec::new();
        for entry in &project.volumes {
            let Some(target) = self.locate(entry.get_ref()) else {
                continue;
            };
            let copies = copy_patterns::selection(project, entry.get_ref(), &target);
            self.run.view.resources.copies.extend(copies);
            let volume = NodeDirectory {
                target: target.clone().into(),
                source: None,
                is_writable: true,
            };

            if let Some(why) = resources::obstacle(&volume, &view) {
                self.note(format!(
                    "volume `{}` is left out, because it {why}",
                    entry.get_ref().display()
                ));
            } else if !view.resources.directories.contains(&volume) {
                self.check_program(&target)?;
                added.push(target);
            }
        }

        for warning in tracked::check(&self.file, &added)? {
            self.note(warning);
        }
        self.run.view.resources.node_volume.extend(added);
        Ok(())
    }

    /// Fails if home has the job's program in `volume`. The job would run an older build instead, or find none.
    fn check_program(&self, volume: &Path) -> Result<(), Failure> {
        let search = std::env::var_os("PATH").map(OsStringExt::into_vec);
        let found = self
            .run
            .command
            .first()
            .map(|name| program::find(name.as_bytes(), search.as_deref()));
        let Some(Ok(path)) = found else {
            return Ok(());
        };

        let path = absolute(std::ffi::OsString::from_vec(path).into());
        if !enters(&path, true, |step| step.starts_with(volume)) {
            return Ok(());
        }
        Err(Failure::internal(printable(&format!(
            "{} is hidden by a volume of {}: add --no-project to run home's program, or `--node-volume {}` to run the node's",
            path.display(),
            self.file.name(),
            shell_word(volume)
        ))))
    }

    fn add_own(&mut self, project: &Project, directory: &Path) {
        // `--own` takes the place of the setting, and unlike it fails for a file.
        if self.run.own.is_empty() && !project.own.is_empty() {
            self.run.own.clone_from(&self.settings.own.value);
            self.run
                .own
                .retain(|name| !name.is_empty() && may_be_directory(name.as_ref()));
        }

        // The project's absolute path need not be UTF-8.
        let up = "../".repeat(
            directory
                .ancestors()
                .take_while(|above| *above != self.file.root)
                .count(),
        );
        for entry in &project.own {
            if self.locate(entry.get_ref()).is_some() {
                self.run.own.push(format!("{up}{}", entry.get_ref().display()));
            }
        }
    }

    fn add_containment(&mut self, project: &Project) -> Result<(), Failure> {
        self.run.contain.contain |= project.contain != Contain::No;
        self.run.contain.project = (project.contain == Contain::Project).then(|| self.file.root.clone());
        if project.published().is_empty() && project.home_ports.is_empty() {
            return Ok(());
        }
        if !self.has_network()? {
            self.note("the ports are left out: the job may not use home's network");
            return Ok(());
        }

        let (given, arguments) = (self.run.contain.ports(), &mut self.run.contain);
        let is_free = |pair: PortPair| {
            !given
                .published
                .iter()
                .chain(&given.at_home)
                .any(|it| it.overlaps(pair))
        };
        for entry in project.published() {
            match *entry {
                Publish::Auto => arguments.publish.push(Publish::Auto),
                Publish::Port(pair) => arguments.on_demand.extend(is_free(pair).then_some(pair)),
            }
        }
        let at_home = project.home_ports.iter().map(|entry| *entry.get_ref());
        arguments.home_port.extend(at_home.filter(|port| is_free(port.0)));
        Ok(())
    }

    fn check_gradle(&self) {
        let history = NoticeHistory::new(&self.settings.state);
        if self.run.contain.contain
            && let Some(text) = gradle::warning(&self.run.command, &self.file.root, &history)
        {
            print_notice(printable(&text));
        }
    }

    /// Returns whether the job may use home's network, on whichever node it starts.
    fn has_network(&self) -> Result<bool, Failure> {
        let settings = &self.settings;
        let nodes = match settings.is_choice() || settings.on.source == Source::Default {
            true => settings.spread_nodes()?,
            false => settings.target()?.places(&settings.on.value),
        };
        let is_granted = nodes
            .iter()
            .filter_map(|node| settings.grant(&node.place))
            .all(|grant| grant.network);
        Ok(is_granted && !self.run.view.no_network && !settings.layers.no_network)
    }
}

fn may_be_directory(path: &Path) -> bool {
    path.metadata()
        .map_or_else(|error| error.kind() == ErrorKind::NotFound, |file| file.is_dir())
}
