//! The options that control the status line, summary and timeline of `afield run --spread`.

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use afield_supervisor::{Reporting, Verbosity};
use clap::Args;

use crate::failure::{Failure, about};

#[derive(Debug, Clone, Default, Args)]
#[command(next_help_heading = None)]
pub struct ReportOptions {
    /// Print no status line, summary or notes
    #[arg(short, long)]
    pub quiet: bool,
    /// Print where the job ran; the default with --spread on a terminal
    #[arg(long, hide_short_help = true)]
    pub summary: bool,
    /// With --spread: write a Chrome trace, for Perfetto
    #[arg(long, value_name = "FILE", hide_short_help = true)]
    pub timeline: Option<PathBuf>,
}

impl ReportOptions {
    /// Creates the timeline's file now, so that a mistake does not cost a whole run.
    pub fn open(&self, is_spread: bool) -> Result<Reporting, Failure> {
        let open = |path: &PathBuf| -> Result<_, Failure> {
            let file = create(path).map_err(about(format!("timeline {}", path.display())))?;
            Ok((path.clone(), Arc::new(file)))
        };
        Ok(Reporting {
            verbosity: match (self.quiet, self.summary) {
                _ if !is_spread => Verbosity::SummaryOnly,
                (false, false) => Verbosity::OnTerminal,
                (false, true) => Verbosity::Summary,
                (true, false) => Verbosity::Quiet,
                (true, true) => Verbosity::SummaryOnly,
            },
            timeline: self.timeline.as_ref().map(open).transpose()?,
            ..Reporting::default()
        })
    }
}

/// Creates a file with a descriptor above the standard ones, which the job may have been started without.
fn create(path: &Path) -> io::Result<File> {
    Ok(rustix::io::fcntl_dupfd_cloexec(File::create(path)?, 3)?.into())
}
