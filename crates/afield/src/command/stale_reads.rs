//! Shows and dismisses the files whose former contents a job has read during an outage.

use afield_text::printable;
use afield_undelivered::stale_reads::StaleReads;

use super::output;
use crate::config::Settings;
use crate::failure::{Failure, error_text};

/// Implements `afield recover --stale`, or `--dismiss` if it `dismisses`.
pub fn run(settings: &Settings, dismisses: bool) -> Result<u8, Failure> {
    let list = StaleReads::new(&settings.store());
    let failed = |error| Failure::internal(format!("{}: {}", list.path().display(), error_text(&error)));
    if dismisses {
        return list.dismiss().map(|()| 0).map_err(failed);
    }

    let files = list.files().map_err(failed)?;
    output(&String::from_iter(
        files.iter().map(|file| printable(&file.to_string_lossy()) + "\n"),
    ))
    .map(|()| 0)
}

/// Repeats the warning for a job that starts at home. The agent does that for the others.
pub fn remind(settings: &Settings) {
    if let Some(text) = StaleReads::new(&settings.store()).reminder() {
        afield_proto::print_notice(text);
    }
}
