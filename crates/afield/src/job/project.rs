//! Finds what an approved `afield.toml` adds to the options of `afield run`.
//!
//! The user's options and settings always win. A message names whatever yields, because the job then sees other files.
//! It is not repeated while the project's jobs leave out the same things.
//!
//! | with | left out |
//! |---|---|
//! | `--spread`, `--retry`, `--checkpoint-every`, `--encrypt`, `--scratch`, `--audit` | the whole file |
//! | no node | the whole file |
//! | `--fallback`, if the node is down or home has a build behind a volume | the whole file |
//! | a node that afield chooses, as for `--on any` | the volumes |
//! | `--read-only`, `--hide`, `--allow`, or another directory of the node | each volume that it would conflict with |
//! | a symbolic link in a path, or a file in place of a directory | that path |
//! | `--no-network`, or a restricted node without `network` | the ports and `node_network` |
//! | `--device`, or without a message `--gpus` | the GPUs |
//! | `--publish` or `--home-port` | each entry that has one of their ports, without a message |
//!
//! A job fails if a volume hides home's copy of its program. Only the command itself is checked, so `time target/debug/app` is not.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::path::{Path, PathBuf};

use afield_confine::copies::{has_other_files, is_copy};
use afield_confine::paths::enters;
use afield_link::copies::Selection;
use afield_link::devices::Gpus;
use afield_link::ports::Ports;
use afield_proto::print_notice;
use afield_text::{printable, shell_word};
use afield_view::notice_history::NoticeHistory;

use super::contain::Container;
use super::facts::{Facts, Ignored};
use super::{resources, view};
use crate::cli::Run;
use crate::config::{Settings, Source};
use crate::failure::Failure;
use crate::project::{Approved, Contain, FileState, Project, ProjectFile, copy_patterns, path_of, tracked};

/// The options that a project's file adds to a job. Paths are absolute.
#[derive(Default)]
pub struct Additions {
    /// The project's directory, if its file applies.
    pub root: Option<PathBuf>,
    pub private_tmp: bool,
    pub node_network: bool,
    pub gpus: Option<Gpus>,
    pub volumes: Vec<PathBuf>,
    pub copies: Vec<Selection>,
    pub own: Vec<PathBuf>,
    /// As they are written.
    pub own_entries: Vec<String>,
    pub download: BTreeSet<String>,
    pub grants: BTreeSet<String>,
    pub container: Option<Container>,
}

/// The messages that planning has for the user.
#[derive(Default)]
pub struct Notices {
    /// These are printed in every job.
    pub warnings: Vec<String>,
    /// These are about the project's file, and are printed when they change.
    pub notes: Vec<String>,
}

impl Notices {
    /// Prints the warnings, and the new notes about `project`, if that is given. A shell, which may last all day, gets all notes.
    pub fn print(self, project: Option<&Approved>, settings: &Settings, is_shell: bool) {
        self.warnings.iter().for_each(print_notice);
        if let Some(name) = project.map(|found| found.file.name()) {
            let news = NoticeHistory::new(&settings.state).news(&name, self.notes.clone());
            for text in if is_shell { self.notes } else { news } {
                print_notice(format!("{name}: {text}"));
            }
        }
    }
}

pub fn additions(
    run: &Run,
    settings: &Settings,
    facts: &Facts,
    falls_back: bool,
    notices: &mut Notices,
) -> Result<Additions, Failure> {
    let may_leave =
        run.priority_in_queue().is_some() || settings.spread.value || !run.view.devices.request().is_empty();
    if settings.on.value == "home" || settings.on.source == Source::Default && !may_leave {
        if let Some(Approved { file, .. }) = &facts.project
            && settings.on.source == Source::Default
        {
            notices.warnings.push(format!(
                "{}: ignored, because the job has no node, so it sees this machine's directories instead of the volumes; \
                 name a node with `--on NODE`, or this machine with `--on home`",
                file.name()
            ));
        }
        return Ok(Additions::default());
    }

    // Even a quiet job says why it may see other files than the user expects.
    if let Some(ignored) = &facts.ignored {
        let (file, why) = match ignored {
            Ignored::Undecided(error) => return Err(Failure::internal(error)),
            Ignored::Unapproved(file) => (file, "ignored until you approve it with `afield init`"),
            Ignored::OutsideWorktree(file) => (
                file,
                "ignored, because this worktree needs its own copy of the file: run `afield init` here",
            ),
        };
        notices.warnings.push(format!("{}: {why}", file.name()));
    }

    let Some(approved) = &facts.project else {
        return Ok(Additions::default());
    };
    let mut merger = Merger {
        run,
        settings,
        facts,
        file: &approved.file,
        notes: &mut notices.notes,
    };
    let Some((project, ended)) = merger.options(approved, falls_back)? else {
        return Ok(Additions::default());
    };
    notices.warnings.extend(divergence(approved, &ended));
    merger.merge(&project)
}

/// Says that the job's options are not those in the file. It lacks the grants that have `ended`.
fn divergence(approved: &Approved, ended: &BTreeSet<String>) -> Option<String> {
    let until = match approved.state {
        FileState::Current => return None,
        FileState::Changed(_) | FileState::Invalid(_) => "approve it with `afield init`",
        FileState::Missing => "run `afield init --revoke`",
    };
    let exceptions = match ended.is_empty() {
        true => String::new(),
        false => format!(
            ", but without {}; running jobs keep theirs until `afield stop`",
            printable(&Vec::from_iter(ended.iter().map(String::as_str)).join(", "))
        ),
    };
    Some(format!(
        "{} {}, so the last approved options apply until you {until}{exceptions}",
        approved.file.name(),
        approved.state
    ))
}

struct Merger<'a> {
    run: &'a Run,
    settings: &'a Settings,
    facts: &'a Facts,
    file: &'a ProjectFile,
    notes: &'a mut Vec<String>,
}

impl Merger<'_> {
    /// Returns the [options](Approved::options), unless the job does without all of them.
    fn options(
        &mut self,
        approved: &Approved,
        falls_back: bool,
    ) -> Result<Option<(Project, BTreeSet<String>)>, Failure> {
        if let Some(option) = self.conflict() {
            self.note(format!(
                "ignored because of {option}; such a job runs without the project's container and volumes"
            ));
            return Ok(None);
        }
        if falls_back && !approved.are_options_known {
            return Ok(None);
        }

        let (project, ended) = approved.options()?;
        self.notes.extend(project.warnings());
        Ok((!self.yields_to_fallback(&project) && !falls_back).then_some((project, ended)))
    }

    fn merge(&mut self, project: &Project) -> Result<Additions, Failure> {
        let (volumes, copies) = self.volumes(project)?;
        Ok(Additions {
            root: Some(self.file.root.clone()),
            private_tmp: project.private_tmp,
            node_network: self.node_network(project)?,
            gpus: self.gpus(project),
            volumes,
            copies,
            own: project
                .own
                .iter()
                .filter_map(|entry| self.locate(entry.get_ref(), true))
                .collect(),
            own_entries: Vec::from_iter(project.own.iter().map(|it| it.get_ref().display().to_string())),
            download: project.download_names(),
            grants: project.grants(),
            container: self.container(project)?,
        })
    }

    fn gpus(&mut self, project: &Project) -> Option<Gpus> {
        let (wanted, given) = (project.gpus.0?, self.run.view.devices.request());
        if !given.is_empty() && given.gpus.is_none() {
            self.note("the GPUs are left out because of --device; to use them too, add `--gpus all`");
        }
        given.is_empty().then_some(wanted)
    }

    fn node_network(&mut self, project: &Project) -> Result<bool, Failure> {
        let is_refused = project.node_network && !self.has_network()?;
        if is_refused {
            self.note("`node_network` is left out: the job may not use a network");
        }
        Ok(project.node_network && !is_refused)
    }

    fn note(&mut self, text: impl Display) {
        self.notes.push(text.to_string());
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

    /// Returns whether a job with `--fallback` does without the file. cargo's runner is started for what home has built, which a
    /// volume would hide.
    fn yields_to_fallback(&mut self, project: &Project) -> bool {
        let is_built = |entry: &&PathBuf| {
            has_other_files(
                &path_of(&self.file.root, entry, &self.facts.base),
                &self.settings.state,
            )
        };
        let volumes = project.volumes.iter().map(toml::Spanned::get_ref);
        let Some(entry) = volumes.filter(|_| self.settings.fallback.value).find(is_built) else {
            return false;
        };

        self.note(format!(
            "ignored because of --fallback, since home has its own files in `{}`; the job still runs \
             on the node, and sees those files instead of the volume",
            entry.display()
        ));
        true
    }

    fn locate(&mut self, entry: &Path, may_be_file: bool) -> Option<PathBuf> {
        let target = self.file.locate(entry, may_be_file, &self.facts.base);
        if target.is_none() {
            self.note(format!(
                "`{}` is left out: its path has a symbolic link, or it is not a directory{}",
                entry.display(),
                if may_be_file { " or a regular file" } else { "" }
            ));
        }
        target
    }

    fn volumes(&mut self, project: &Project) -> Result<(Vec<PathBuf>, Vec<Selection>), Failure> {
        let (settings, given, base) = (self.settings, &self.run.view, &self.facts.base);
        if project.volumes.is_empty() {
            return Ok(Default::default());
        }
        if resources::is_node_open(true, self.run, settings)? {
            self.note(
                "the volumes are left out: each node has its own, and afield chooses the node for \
                this job; to use them, name a node with `--on`",
            );
            return Ok(Default::default());
        }

        let mut view = view::rules_only(given, settings, base)?;
        view.resources = resources::requested(
            &given.resources,
            settings.saved_directories(&settings.on.value),
            base,
        )?;
        let (mut added, mut copies) = (Vec::new(), Vec::new());
        for entry in &project.volumes {
            let Some(target) = self.locate(entry.get_ref(), false) else {
                continue;
            };
            copies.extend(copy_patterns::selection(&project.copy, entry.get_ref(), &target));
            let volume = resources::volume(target.clone());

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

        tracked::check(self.file, &added, base.directory(), &self.facts.git)?;
        Ok((added, copies))
    }

    /// Fails if home has the job's program in `volume`. The job would run an older build instead, or find none.
    fn check_program(&self, volume: &Path) -> Result<(), Failure> {
        let Some(path) = &self.facts.program else {
            return Ok(());
        };

        let is_homes = |step: &Path| step.starts_with(volume) && !is_copy(volume, step, &self.settings.state);
        if !enters(path, true, is_homes) {
            return Ok(());
        }
        Err(failure!(
            "{} is hidden by a volume of {}: add --no-project to run home's program, or `--node-volume {}` to run the node's",
            path.display(),
            self.file.name(),
            shell_word(volume)
        ))
    }

    fn container(&mut self, project: &Project) -> Result<Option<Container>, Failure> {
        let (mut ports, added) = (self.run.contain.ports(), project.ports());
        if added != Ports::default() && !self.has_network()? {
            self.note("the ports are left out: the job may not use home's network");
        } else {
            ports = ports.with(&added);
        }

        Ok((project.contain != Contain::No).then(|| Container {
            project: (project.contain == Contain::Project).then(|| self.file.root.clone()),
            ports,
            ..Container::default()
        }))
    }

    /// Returns whether the job may use home's network, on whichever node it starts.
    fn has_network(&self) -> Result<bool, Failure> {
        let settings = &self.settings;
        let nodes = match settings.is_choice() || settings.on.source == Source::Default {
            true => settings.spread_nodes()?,
            false => settings.target_nodes()?,
        };
        let is_granted = nodes
            .iter()
            .filter_map(|node| settings.grant(&node.place))
            .all(|grant| grant.network);
        Ok(is_granted && !self.run.view.no_network && !settings.layers.no_network)
    }
}
