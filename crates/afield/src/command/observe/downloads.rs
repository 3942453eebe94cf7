//! The part of `afield explain` on the archives that a node has downloaded.

use afield_link::downloads::End;
use afield_proto::reports::Downloaded;
use afield_proto::text::bytes;
use afield_text::printable;
use serde_json::json;

/// Returns the state of a download, and the reason unless it is complete or under way.
fn outcome(download: &Downloaded) -> (&'static str, Option<&str>) {
    match &download.progress.end {
        None => ("running", None),
        Some(End::Complete) => ("complete", None),
        Some(End::Abandoned) => ("stopped", Some("the jobs have ended")),
        Some(End::Failed { why, .. }) => ("failed", Some(why)),
    }
}

pub(super) fn object(download: &Downloaded) -> serde_json::Value {
    let (state, why) = outcome(download);
    json!({
        "name": download.name,
        "state": state,
        "why": why,
        "received_bytes": download.progress.received_bytes,
        "saved_bytes": download.progress.used_bytes,
    })
}

pub(super) fn text(downloads: &[Downloaded]) -> String {
    if downloads.is_empty() {
        return String::new();
    }

    let saved = downloads.iter().map(|it| it.progress.used_bytes);
    let saved = bytes(saved.fold(0, u64::saturating_add));
    let mut text = format!("\nThe node's downloads have saved sending {saved}:\n");
    text += &format!("  {:>10} {:>10}  ARCHIVE\n", "RECEIVED", "SAVED");
    for download in downloads {
        let remark = match outcome(download) {
            ("complete", _) => String::new(),
            (state, None) => format!("  ({state})"),
            (state, Some(why)) => format!("  ({state}: {})", printable(why)),
        };
        let (received, saved) = (download.progress.received_bytes, download.progress.used_bytes);
        let (received, saved, name) = (bytes(received), bytes(saved), printable(&download.name));
        text += &format!("  {received:>10} {saved:>10}  {name}{remark}\n");
    }
    text
}
