//! Holds the isolation settings (`--hide`, `restrict = true` and so on) of one session, and reports denied
//! requests to the user.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use afield_file_service::files::Occupancy;
use afield_linux::Pid;
use afield_programs::Role;
use afield_view::{Denial, Guard, TemporaryNames, View};

use super::node_directories::Stamp;
use crate::session::Session;

thread_local! {
    /// The first access denied while this thread serves its current request from a node. It is saved for
    /// reporting to the user. The string names the node whose restrictions caused the denial.
    pub(crate) static DENIED: std::cell::RefCell<Option<(String, Denial)>> = const { std::cell::RefCell::new(None) };
}

/// Enforces the isolation settings of one session: its jobs' options, such as `--hide`, and the node's
/// configured access limits.
#[derive(Debug, Default)]
pub struct Confinement {
    pub(crate) guard: Arc<Guard>,
    /// The session to which these access rules apply. The number is the connection's `Arc` strong count when
    /// idle; a higher count means that the connection is in use.
    owner: Arc<OnceLock<(Weak<Session>, usize)>>,
    stamp: Stamp,
    /// Set once the volumes are known to belong to the directories in `stamp`.
    pub(crate) owns_volumes: AtomicBool,
}

impl Confinement {
    pub(crate) fn new(view: View, temporary: &Arc<TemporaryNames>) -> Self {
        let owner: Arc<OnceLock<(Weak<Session>, usize)>> = Arc::default();
        let shared = Arc::clone(&owner);
        let is_member = move |pid| {
            let session = shared.get().and_then(|(session, _)| session.upgrade());
            session.is_some_and(|session| session.deputy(pid).is_some())
        };
        let record = |node: &str, denial| {
            DENIED.with_borrow_mut(|first| _ = first.get_or_insert((node.to_owned(), denial)))
        };
        let stamp = Stamp::of(&view);
        let guard = Guard::new(view, record).with_ownership(is_member, Arc::clone(temporary));
        Self {
            guard: Arc::new(guard),
            owner,
            stamp,
            owns_volumes: AtomicBool::new(false),
        }
    }

    /// Associates these access rules with the session `session`.
    ///
    /// Also saves the current `Arc` strong count of `session`; a higher count later means that the connection
    /// is in use. Call after the connection's own threads have started, so that their references are counted.
    pub(crate) fn attach(&self, session: &Arc<Session>) {
        session.files.tree.set_owner(Arc::<Session>::downgrade(session));
        let _ = self
            .owner
            .set((Arc::downgrade(session), Arc::strong_count(session)));
    }

    /// Returns whether the files of home on which the sandbox's mounts depend are still the same.
    pub(crate) fn is_current(&self) -> bool {
        self.stamp == Stamp::of(self.view())
    }

    pub(crate) fn view(&self) -> &View {
        self.guard.view()
    }

    /// Returns whether `session`, a connection to a node, is in use, judging by its `Arc` strong count. For
    /// example, a migration in progress holds an extra reference.
    pub(crate) fn is_borrowed(&self, session: &Arc<Session>) -> bool {
        self.owner
            .get()
            .is_none_or(|(_, idle)| afield_sync::reference_count(session) > *idle)
    }
}

impl Occupancy for Session {
    fn has_guests(&self) -> bool {
        self.deputies.count() > 0
    }

    fn owns(&self, pid: Pid, directory: &dyn Fn() -> Option<PathBuf>) -> bool {
        let deputy = self.deputy(pid);
        let holdings = deputy
            .as_ref()
            .filter(|deputy| !deputy.job_record.has_returned_trees.load(Ordering::SeqCst))
            .and_then(|deputy| deputy.job_record.holdings.get());
        let trees = holdings.map_or(&[][..], |holdings| &holdings.directories);
        !trees.is_empty() && directory().is_some_and(|path| trees.iter().any(|tree| path.starts_with(tree)))
    }
}

impl Session {
    /// Returns whether guest `pid` is a compiler driver in a spread job.
    pub(crate) fn is_compiler(&self, pid: Pid) -> bool {
        self.deputy(pid).is_some_and(|deputy| {
            deputy.job_record.supervisor.is_some()
                && Role::CompilerDriver.includes(afield_proto::activity::program_name(
                    &deputy.status.lock().program.command,
                ))
        })
    }

    /// Returns why guests cannot leave the node, if they use its devices or other resources.
    ///
    /// Device state cannot be moved. Even a guest with no device open may have loaded a driver, or may open a
    /// device later.
    pub(crate) fn device_obstacle(&self) -> Option<String> {
        let View {
            devices, resources, ..
        } = self.confinement.view();
        if !resources.is_empty() {
            return Some(format!("its job is tied to node {} by {resources}", self.name));
        }

        (!devices.is_empty()).then(|| {
            format!(
                "its job holds a device of node {} ({devices}), whose state cannot be moved or saved",
                self.name
            )
        })
    }
}

/// Returns whether a connection to a node must close as soon as its jobs end, given their settings `view`.
/// This keeps an idle connection from holding on to encryption keys, the `--scratch` lock or a private
/// `/tmp`.
pub(crate) fn ends_with_job(view: &View) -> bool {
    view.audit.is_some() || view.private_tmp.is_some() || view.has_own_files()
}
