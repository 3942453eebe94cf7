//! Holds the isolation settings (`--hide`, `restrict = true` and so on) of one node connection, and reports
//! denied requests to the user.

use std::collections::HashSet;
use std::sync::{Arc, Mutex, OnceLock, Weak};

use afield_export::files::Occupancy;
use afield_home_sys::thread::lock;
use afield_proto::messages::ToDeputy;
use afield_view::{Denial, Guard, TemporaryNames, View};

use super::{Session, SessionError};

/// Maximum number of "access denied" messages shown per job. Home shows one when a node with `restrict =
/// true` exceeds its permissions.
const DENIALS_MAX: usize = 32;

/// Files for which a denied access is not reported to the user, because programs work without them. They
/// belong to the C library's name services and to Cargo's bookkeeping.
const OPTIONAL: [&str; 5] = [
    "/run/nscd",
    "/run/systemd",
    ".package-cache",
    ".package-cache-mutate",
    ".global-cache",
];

thread_local! {
    /// The first access denied while this thread serves its current request from a node. It is saved for
    /// reporting to the user. The string names the node whose restrictions caused the denial.
    static DENIED: std::cell::RefCell<Option<(String, Denial)>> = const { std::cell::RefCell::new(None) };
}

/// The denied accesses already reported to a job's user, kept so that each is reported only once.
#[derive(Debug, Default)]
pub struct ShownDenials(Mutex<HashSet<Denial>>);

/// Enforces the isolation settings of one node connection: its jobs' options, such as `--hide`, and the
/// node's configured access limits.
#[derive(Debug, Default)]
pub struct Confinement {
    pub(crate) guard: Arc<Guard>,
    /// The node connection to which these access rules apply. The number is the connection's `Arc` strong
    /// count when idle; a higher count means that the connection is in use.
    owner: Arc<OnceLock<(Weak<Session>, usize)>>,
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
        let guard = Guard::new(view, record).with_ownership(is_member, Arc::clone(temporary));
        Self {
            guard: Arc::new(guard),
            owner,
        }
    }

    /// Associates these access rules with the node connection `session`.
    ///
    /// Also saves the current `Arc` strong count of `session`; a higher count later means that the connection
    /// is in use. Call after the connection's own threads have started, so that their references are counted.
    pub(crate) fn attach(&self, session: &Arc<Session>) {
        session.files.set_owner(Arc::<Session>::downgrade(session));
        let _ = self
            .owner
            .set((Arc::downgrade(session), Arc::strong_count(session)));
    }

    pub(crate) fn view(&self) -> &View {
        self.guard.view()
    }

    /// Returns whether `session`, a connection to a node, is in use, judging by its `Arc` strong count. For
    /// example, a migration in progress holds an extra reference.
    pub(crate) fn is_borrowed(&self, session: &Arc<Session>) -> bool {
        self.owner
            .get()
            .is_none_or(|(_, idle)| Arc::strong_count(session) > *idle)
    }
}

/// Runs `serve` for a request from guest `pid`, and reports denied access to the user. This applies only to
/// nodes with `restrict = true`. Each distinct denial is reported once per job.
pub(super) fn reporting<T>(
    session: &Session,
    pid: u32,
    serve: impl FnOnce() -> T,
) -> Result<T, SessionError> {
    if !session.confinement.view().is_restricted() {
        return Ok(serve());
    }
    DENIED.set(None);
    let result = serve();
    let Some((node, denial)) = DENIED.take() else {
        return Ok(result);
    };
    let grants = &session.confinement.view().restrictions;
    let is_harmless = match &denial {
        Denial::Read(path) | Denial::Write(path) if OPTIONAL.iter().any(|name| path.ends_with(name)) => true,
        // Tools try to remove a directory such as `.hg` in case it is empty.
        Denial::Repository(path) => path.is_dir(),
        // `tmpfile` tries `O_TMPFILE` on `/tmp` before it creates a name there.
        Denial::Write(path) => grants.iter().any(|grant| grant.temporary.contains(path)),
        _ => false,
    };
    if !is_harmless && let Some(root) = session.deputy(pid).and_then(|deputy| session.deputy(deputy.job)) {
        let (job, text) = (&root.job_record, denial.message(&node));
        let mut shown = lock(
            &job.supervisor
                .as_ref()
                .map_or(&job.denials, |supervisor| &supervisor.denials)
                .0,
        );
        if shown.len() < DENIALS_MAX && shown.insert(denial) {
            drop(shown);
            tracing::info!(pid, "{text}");
            session.send_message(&root, 0, &ToDeputy::Notice(text), None)?;
        }
    }
    Ok(result)
}

impl Occupancy for Session {
    fn has_guests(&self) -> bool {
        self.deputies.count() > 0
    }
}

impl Session {
    /// Returns whether guest `pid` is a compiler driver in a spread job.
    pub(crate) fn is_compiler(&self, pid: u32) -> bool {
        self.deputy(pid).is_some_and(|deputy| {
            deputy.job_record.supervisor.is_some()
                && afield_sched::is_compiler_name(afield_proto::activity::program_name(
                    &lock(&deputy.status).command,
                ))
        })
    }
}
