//! Shows and dismisses the files whose former contents a job may have read during an outage.

use afield_text::printable;
use afield_undelivered::snapshots::Snapshots;
use afield_undelivered::stale_reads::StaleReads;

use crate::config::Settings;
use crate::failure::{Failure, at};
use crate::output::output;

/// Implements `afield recover --stale`, or `--dismiss` if it `dismisses`.
pub fn run(settings: &Settings, dismisses: bool) -> Result<(), Failure> {
    let list = StaleReads::new(&settings.store());
    let snapshots = Snapshots::new(&settings.store());
    if dismisses {
        snapshots.dismiss().map_err(at(snapshots.path()))?;
        return list.dismiss().map_err(at(list.path()));
    }

    // In this order, a file is not missed while the agent moves it to the list.
    let mut files = snapshots.all_changed().map_err(at(snapshots.path()))?;
    files.extend(list.files().map_err(at(list.path()))?);

    let mut lines = Vec::new();
    for file in files {
        // `xargs` needs the very bytes.
        for chunk in file.as_os_str().as_encoded_bytes().utf8_chunks() {
            lines.extend(printable(chunk.valid()).bytes());
            lines.extend(chunk.invalid());
        }
        lines.push(b'\n');
    }
    output(&lines)
}
