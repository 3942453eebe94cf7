//! Holds the isolation settings (`--hide`, `restrict = true` and so on) of one session, and reports denied
//! requests to the user.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use afield_file_service::chain::Chain;
use afield_file_service::files::Occupancy;
use afield_linux::Pid;
use afield_view::{Denial, Guard, TemporaryNames, View};

use super::Export;
use super::loan::Loan;

thread_local! {
    /// The first access denied while this thread serves its current request from a node. It is saved for
    /// reporting to the user. The string names the node whose restrictions caused the denial.
    pub(crate) static DENIED: std::cell::RefCell<Option<(String, Denial)>> = const { std::cell::RefCell::new(None) };
}

/// The session to which the access rules apply.
pub(crate) trait Owner: Occupancy {
    /// Returns whether process `pid` is the deputy of one of its guests.
    fn is_member(&self, pid: Pid) -> bool;
}

/// Enforces the isolation settings of one session: its jobs' options, such as `--hide`, and the node's
/// configured access limits.
#[derive(Debug, Default)]
pub struct Confinement {
    pub(super) guard: Arc<Guard>,
    /// The session to which these access rules apply. The number is the connection's `Arc` strong count when
    /// idle; a higher count means that the connection is in use.
    owner: Arc<OnceLock<(Weak<dyn Owner>, usize)>>,
    /// The references of the threads that the session has started since.
    later_threads: AtomicUsize,
    loan: Arc<Loan>,
}

impl Confinement {
    pub(crate) fn new(view: View, temporary: &Arc<TemporaryNames>) -> Self {
        let owner: Arc<OnceLock<(Weak<dyn Owner>, usize)>> = Arc::default();
        let shared = Arc::clone(&owner);
        let is_member = move |pid| {
            let session = shared.get().and_then(|(session, _)| session.upgrade());
            session.is_some_and(|session| session.is_member(pid))
        };
        let record = |node: &str, denial| {
            DENIED.with_borrow_mut(|first| _ = first.get_or_insert((node.to_owned(), denial)))
        };
        let guard = Guard::new(view.of_session(), record).with_ownership(is_member, Arc::clone(temporary));
        Self {
            guard: Arc::new(guard),
            owner,
            later_threads: AtomicUsize::new(0),
            loan: Arc::new(Loan::new(&view)),
        }
    }

    pub(crate) fn loan(&self) -> &Arc<Loan> {
        &self.loan
    }

    /// Returns the file-system layers that enforce the rules.
    pub(crate) fn layers(&self) -> std::io::Result<Chain> {
        afield_layers::chain(&self.guard)
    }

    pub(crate) fn view(&self) -> &View {
        self.guard.view()
    }

    /// Returns whether `session`, a connection to a node, is in use, judging by its `Arc` strong count. For
    /// example, a migration in progress holds an extra reference.
    pub(crate) fn is_borrowed(&self, session: &Arc<impl Owner>) -> bool {
        let later = self.later_threads.load(Ordering::Acquire);
        self.owner
            .get()
            .is_none_or(|(_, idle)| afield_sync::reference_count(session) > *idle + later)
    }

    /// Records a thread that refers to the session until its end, and so is no sign of use.
    pub(crate) fn note_thread(&self) {
        if self.owner.get().is_some() {
            self.later_threads.fetch_add(1, Ordering::Release);
        }
    }
}

impl Export {
    /// Associates the files and the access rules with the session that owns them.
    ///
    /// Also saves the current `Arc` strong count of `session`; a higher count later means that the connection
    /// is in use. Call after the connection's own threads have started, so that their references are counted.
    pub(crate) fn attach<S: Owner + 'static>(&self, session: &Arc<S>) {
        self.files.tree.set_owner(Arc::<S>::downgrade(session));
        let _ = self
            .confinement
            .owner
            .set((Arc::<S>::downgrade(session), Arc::strong_count(session)));
    }

    /// Returns why guests cannot leave the node, if they use its devices or other resources.
    ///
    /// Device state cannot be moved. Even a guest with no device open may have loaded a driver, or may open a
    /// device later.
    pub(crate) fn device_obstacle(&self) -> Option<String> {
        let (devices, resources) = (&self.view().devices, self.resources());
        if !resources.is_empty() {
            return Some(format!(
                "its job is tied to node {} by {resources}",
                self.link.name()
            ));
        }

        (!devices.is_empty()).then(|| {
            format!(
                "its job holds a device of node {} ({devices}), whose state cannot be moved or saved",
                self.link.name()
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
