//! Orders the steps of a restore so that it recreates before it removes. If it is interrupted, a file that the job
//! has moved or converted then exists in at least one form.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::{Action, Step, moved};

/// The steps of a restore. Those that remove data wait until the end, or until another step needs their name.
#[derive(Default)]
pub(super) struct Sequence {
    steps: Vec<Step>,
    /// By the paths that their files have after `steps`.
    postponed: BTreeMap<PathBuf, Vec<Action>>,
}

impl Sequence {
    /// Adds a step that removes data.
    pub fn postpone(&mut self, Step { path, action }: Step) {
        self.postponed.entry(path).or_default().push(action);
    }

    /// Adds a step that loses nothing.
    pub fn push(&mut self, step: Step) {
        let needed = match &step.action {
            Action::Create { .. } => Some(&step.path),
            Action::Rename(to) => Some(to),
            _ => None,
        };
        let obstacles = needed.map(|path| self.take_below(path)).unwrap_or_default();
        self.steps.extend(in_order(obstacles));

        if let Action::Rename(to) = &step.action {
            for (path, actions) in self.take_below(&step.path) {
                self.postponed
                    .insert(moved(&path, &step.path, to).unwrap_or(path), actions);
            }
        }
        self.steps.push(step);
    }

    /// Returns all steps.
    pub fn finish(mut self) -> Vec<Step> {
        self.steps.extend(in_order(self.postponed));
        self.steps
    }

    /// Takes the postponed steps for `top` and for everything below it.
    fn take_below(&mut self, top: &Path) -> BTreeMap<PathBuf, Vec<Action>> {
        let later = self.postponed.range(top.to_owned()..).map(|(path, _)| path);
        let below: Vec<_> = later.take_while(|path| path.starts_with(top)).cloned().collect();
        below
            .iter()
            .filter_map(|path| self.postponed.remove_entry(path))
            .collect()
    }
}

/// Returns first the steps that bring contents back, then those that only cut, and then the removals, with a
/// directory's after those of its entries.
fn in_order(postponed: BTreeMap<PathBuf, Vec<Action>>) -> Vec<Step> {
    let by_path = postponed.into_iter().rev();
    let mut steps: Vec<Step> = by_path
        .flat_map(|(path, actions)| actions.into_iter().map(move |action| action.at(&path)))
        .collect();
    steps.sort_by_key(|step| match &step.action {
        Action::Rewrite { pieces, .. } => u8::from(pieces.is_empty()),
        _ => 2,
    });
    steps
}
