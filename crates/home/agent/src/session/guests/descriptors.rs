//! Refuses new files and processes before the agent runs out of descriptors, so that existing ones keep working.

use afield_file_service::files::DescriptorUsage;
use afield_linux::Pid;

use super::Guests;

impl Guests {
    /// Returns how many descriptors the agent uses. If they are scarce, all sessions first release their caches.
    pub(crate) fn reclaim_descriptors(&self) -> DescriptorUsage {
        let measure = || DescriptorUsage::measure(self.streams.event_fds()[0]);
        if measure() == DescriptorUsage::Low {
            return DescriptorUsage::Low;
        }

        for peer in self.peers.all() {
            peer.export.files().open_files.release_caches();
        }
        measure()
    }

    /// Returns whether a request of guest `pid` must fail because usage has reached `level`. If so, tells the user.
    pub(crate) fn lacks_descriptors(&self, pid: Pid, level: DescriptorUsage) -> bool {
        let is_refused = self.reclaim_descriptors() >= level;
        if is_refused {
            self.end_on_error(self.notices.notice_once(pid, limit_message()));
        }
        is_refused
    }
}

/// Tells the user why a program reaches a limit earlier than it would natively.
pub(crate) fn limit_message() -> String {
    format!(
        "the agent has reached its limit of {} open files; raise the hard limit (`ulimit -Hn`) and run `afield agent stop`",
        afield_home_sys::daemon::files_max()
    )
}
