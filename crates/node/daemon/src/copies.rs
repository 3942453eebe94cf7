//! Answers home's requests for the files of its volumes, and lists a job's selections when the job ends.

use std::sync::Arc;

use afield_context::Context;
use afield_context::threads::{Queue, start};
use afield_devices::{Lender, VolumeError, Volumes};
use afield_link::copies::{CopyReply, CopyRequest, Selection};
use afield_link::resources::DIRECTORIES_MAX;
use afield_linux::Pid;
use tracing::{debug, warn};

use crate::session::SessionError;

/// Maximum size of a job's patterns, which stay in memory while it runs. Each counts at least `PATTERN_BYTES_MIN`.
const PATTERNS_BYTES_MAX: usize = 1 << 20;
const PATTERN_BYTES_MIN: usize = 64;

pub(crate) fn serve(lender: &Lender, request: &CopyRequest) -> Result<CopyReply, String> {
    with_volumes(lender, |volumes| volumes.copy(request))
}

/// Has each selection listed after the exit of guest `pid`. The search has its own thread, so it delays no other guest.
pub(crate) fn list_at_exit(
    context: &Arc<Context>,
    lender: &Lender,
    pid: Pid,
    selections: Vec<Selection>,
) -> Result<(), SessionError> {
    let patterns = selections.iter().flat_map(|selection| &selection.patterns);
    let texts = patterns.map(|pattern| &pattern.text);
    let bytes: usize = texts
        .chain(selections.iter().map(|selection| &selection.target))
        .map(|text| text.len().max(PATTERN_BYTES_MIN))
        .sum();
    if selections.len() > DIRECTORIES_MAX || bytes > PATTERNS_BYTES_MAX {
        return Err(SessionError::Violation("too many patterns to copy".into()));
    }

    let (home, lender) = (Arc::downgrade(context), lender.clone());
    let list = Arc::new(move || {
        for selection in &selections {
            let listing = with_volumes(&lender, |volumes| volumes.list(selection, None));
            if let Some(Err(error)) = home.upgrade().map(|context| context.home.listed(pid, listing)) {
                debug!("notifying home: {error}");
            }
        }
    });
    let begin = move |()| {
        let list = Arc::clone(&list);
        if let Err(error) = start("copies", move || list()) {
            warn!("cannot list the files that job {pid} copies home: {error}");
        }
    };
    afield_context::exits::follow(context, pid, Queue::new(begin));
    Ok(())
}

fn with_volumes<T>(
    lender: &Lender,
    work: impl FnOnce(&Volumes) -> Result<T, VolumeError>,
) -> Result<T, String> {
    if lender
        .directories
        .as_ref()
        .is_some_and(|grant| !grant.has_volumes)
    {
        return Err(format!(
            "volumes are not granted to this home. If the node's owner agrees, run there: `afield trust limit {} volumes=yes`",
            lender.home
        ));
    }
    work(&lender.volumes).map_err(|error| error.to_string())
}
