//! Makes a deputy re-execute afield to restore its job's last periodic checkpoint, after the node or the
//! agent has failed.

use std::ffi::CString;
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStrExt;

use afield_home_sys::process;
use afield_proto::checkpoint::{RESUME_SUBCOMMAND, resume_file};
use afield_proto::messages::LossCause;
use afield_proto::runtime::RuntimeDir;

use crate::loss::Loss;

impl Loss {
    /// Re-executes afield in this deputy to restore the job's last periodic checkpoint. The guest's files
    /// stay open across the exec. Returns without restoring if there is no checkpoint, or if no node is lost:
    /// the user has stopped the agent, or a write has failed.
    pub(crate) fn resume_from_checkpoint(&self) {
        let deputy = &self.deputy;
        let runtime = RuntimeDir::at(&**deputy.dump_directory);
        let path = resume_file(&runtime, deputy.pid);
        if matches!(self.lost.cause, LossCause::AgentStopped | LossCause::FailedWrite) {
            // The agent then leaves the checkpoint to the user.
            let _ = std::fs::remove_file(&path);
            return;
        }
        if !path.exists() {
            return;
        }

        deputy.user.release_terminal();
        let mut stderr = -1;
        for (handle, open) in deputy.open_files.lock().all() {
            process::clear_cloexec(&open.file);
            if deputy.user.root().is_some_and(|root| root.stderr == Some(handle)) {
                stderr = open.file.as_raw_fd();
            }
        }

        let words = [
            b"afield".to_vec(),
            RESUME_SUBCOMMAND.into(),
            [b"--runtime-dir=", runtime.path().as_os_str().as_bytes()].concat(),
            format!("--stderr={stderr}").into(),
            format!("--reason={}", self.lost.why).into(),
        ];
        let words = words.map(|word| CString::new(word).unwrap_or_default());
        process::execute(c"/proc/self/exe", &words, &process::environment());
    }
}
