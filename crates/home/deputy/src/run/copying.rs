//! A temporary progress line shown while the afield binary is copied to a node.

use std::io::{self, IsTerminal, Write};

/// A progress line on the terminal, erased on drop.
#[derive(Debug, Default)]
pub struct CopyProgress {
    shown: bool,
}

impl CopyProgress {
    /// Updates the progress line if standard error is a terminal.
    pub fn show(&mut self, node: &str, sent: u64, total: u64) {
        let mut terminal = io::stderr();
        if terminal.is_terminal() {
            self.shown = true;
            let percent = (sent * 100).checked_div(total).unwrap_or(100);
            let megabytes = total as f64 / 1e6;
            let _ = write!(
                terminal,
                "\rafield: copying itself to {node}: {percent} % of {megabytes:.1} MB\x1b[K"
            );
        }
    }
}

impl Drop for CopyProgress {
    fn drop(&mut self) {
        if self.shown {
            let _ = write!(io::stderr(), "\r\x1b[K");
        }
    }
}
