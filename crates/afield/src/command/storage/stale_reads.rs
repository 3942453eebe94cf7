//! Shows and dismisses the files whose former contents a job has read during an outage.

use afield_text::printable;
use afield_undelivered::stale_reads::StaleReads;

use crate::config::Settings;
use crate::failure::{Failure, about};
use crate::output::output;

/// Implements `afield recover --stale`, or `--dismiss` if it `dismisses`.
pub fn run(settings: &Settings, dismisses: bool) -> Result<u8, Failure> {
    let list = StaleReads::new(&settings.store());
    let failed = about(list.path().display());
    if dismisses {
        return list.dismiss().map(|()| 0).map_err(failed);
    }

    let files = list.files().map_err(failed)?;
    let mut lines = Vec::new();
    for file in files {
        // `xargs` needs the very bytes.
        for chunk in file.as_os_str().as_encoded_bytes().utf8_chunks() {
            lines.extend(printable(chunk.valid()).bytes());
            lines.extend(chunk.invalid());
        }
        lines.push(b'\n');
    }
    output(&lines).map(|()| 0)
}
