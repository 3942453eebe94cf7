//! Tells the user once when the volumes of removed projects take much space on a node.
//!
//! The node has to walk its volumes for their sizes, and a project may be on a mount that hangs. So no job waits for the
//! answer: the session's next job brings the message.

use std::sync::Arc;

use afield_link::resources::{Volume, VolumeRequest};
use afield_proto::text::bytes;
use afield_sync::Mutex;
use afield_text::{printable, shell_word};
use afield_view::notice_history::NoticeHistory;
use afield_view::volumes::is_abandoned;
use tracing::debug;

use super::loan::Loan;
use crate::session::link::NodeLink;
use crate::threads::small_thread;

/// The size from which volumes that have not been mentioned yet are worth a message.
const LARGE_BYTES: u64 = 500 << 20;

#[derive(Debug, Default)]
pub(crate) struct UnusedVolumes(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The paths of those that were unused when the node was last asked.
    paths: Vec<String>,
    /// Their total size, until a job has mentioned it.
    unreported_bytes: Option<u64>,
}

impl UnusedVolumes {
    pub(super) fn take_notice(&self, history: &NoticeHistory, node: &str) -> Option<String> {
        let (size, paths) = {
            let mut state = self.0.lock();
            (state.unreported_bytes.take()?, state.paths.clone())
        };

        let is_news = !history.news(&subject(node), paths).is_empty();
        let node = printable(&shell_word(node.as_ref()));
        is_news.then(|| {
            format!(
                "volumes of projects that have been removed or moved take {} on {node}; \
                 `afield node volumes {node} --prune` lists them, and asks whether to delete them",
                bytes(size)
            )
        })
    }

    fn measure(&self, volumes: &[Volume], link: &NodeLink, history: &NoticeHistory) -> Result<(), String> {
        let is_unused = |volume: &&Volume| !volume.is_empty && is_abandoned(volume);
        let paths: Vec<String> = volumes.iter().filter(is_unused).map(path_of).collect();
        let mentioned = history.recall(&subject(link.name()));
        let examined = std::mem::replace(&mut self.0.lock().paths, paths.clone());
        if paths
            .iter()
            .all(|path| mentioned.contains(path) || examined.contains(path))
        {
            return Ok(());
        }

        let answer = link.node().volumes(VolumeRequest::List);
        let measured = answer.map_err(|error| error.to_string())??;
        let size = |is_wanted: &dyn Fn(&String) -> bool| {
            let wanted = measured.iter().filter(|volume| is_wanted(&path_of(volume)));
            wanted.fold(0_u64, |sum, volume| sum.saturating_add(volume.bytes))
        };
        if size(&|path| paths.contains(path) && !mentioned.contains(path)) >= LARGE_BYTES {
            self.0.lock().unreported_bytes = Some(size(&|path| paths.contains(path)));
        }
        Ok(())
    }
}

/// Starts looking for unused ones among `volumes`, which lack their sizes.
pub(super) fn examine(volumes: Vec<Volume>, loan: &Arc<Loan>, link: &Arc<NodeLink>, history: &NoticeHistory) {
    if volumes.is_empty() {
        return;
    }

    let (loan, link, history) = (Arc::clone(loan), Arc::clone(link), history.clone());
    let work = move || {
        if let Err(why) = loan.unused.measure(&volumes, &link, &history) {
            debug!(
                "cannot measure the volumes on {}: {}",
                link.name(),
                printable(&why)
            );
        }
    };
    if let Err(error) = small_thread("volumes").spawn(work) {
        debug!("cannot look for unused volumes: {error}");
    }
}

fn subject(node: &str) -> String {
    format!("unused {node}")
}

fn path_of(volume: &Volume) -> String {
    afield_text::shown_path(volume.target.as_ref())
}
