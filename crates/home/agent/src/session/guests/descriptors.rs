//! Refuses new files and processes before the agent runs out of descriptors, so that existing ones keep working.

use afield_file_service::files::DescriptorUsage;
use afield_linux::Pid;
use afield_streams::table::Streams;

use crate::session::Session;
use crate::session::table::Peers;

/// Tells the user why a program reaches a limit earlier than it would natively.
pub(crate) fn limit_message() -> String {
    format!(
        "the agent has reached its limit of {} open files; raise the hard limit (`ulimit -Hn`) and run `afield agent stop`",
        afield_home_sys::daemon::files_max()
    )
}

/// Returns how many descriptors the agent uses. If they are scarce, all sessions first release their caches.
pub(crate) fn reclaim(streams: &Streams, peers: &Peers) -> DescriptorUsage {
    let measure = || DescriptorUsage::measure(streams.event_fds()[0]);
    if measure() == DescriptorUsage::Low {
        return DescriptorUsage::Low;
    }

    for session in peers.all() {
        session.files.open_files.release_caches();
    }
    measure()
}

/// Returns whether a request of guest `pid` must fail because usage has reached `level`. If so, tells the user.
pub(crate) fn lacks_descriptors(session: &Session, pid: Pid, level: DescriptorUsage) -> bool {
    let is_refused = reclaim(&session.streams, &session.peers) >= level;
    if is_refused {
        session.end_on_error(session.notices.notice_once(pid, limit_message()));
    }
    is_refused
}
