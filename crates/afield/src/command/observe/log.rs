//! The `afield log` command.

use std::io::{self, Write};
use std::time::Duration;

use afield_proto::text::json_line;

use crate::cli::Log;
use crate::command::coordinate::hub;
use crate::config::Settings;
use crate::events::{Event, Reader, table};
use crate::failure::{Failure, about};
use crate::output::output;

/// Interval at which `afield log --follow` polls for new events and newly started daemons.
const FOLLOW_INTERVAL: Duration = Duration::from_millis(200);

/// Prints the event log in causal order.
pub fn log(choice: &Log, settings: &Settings) -> Result<(), Failure> {
    // This reports an unusable runtime directory, and starts an agent to follow.
    let _hub = match choice.follow {
        true => Some(hub::connect(settings, None)?),
        false => hub::connect_if_running(settings)?,
    };
    let mut reader = Reader::new(settings.runtime(), choice.after);
    let mut is_first = true;
    loop {
        let events = reader.read();
        let text: String = match choice.json {
            true => events.iter().map(|event| json_line(event.object())).collect(),
            false if is_first => table(&events),
            false => events.iter().map(Event::line).collect(),
        };
        is_first &= events.is_empty();
        if !choice.follow {
            return output(&text);
        }
        match io::stdout().write_all(text.as_bytes()) {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => return Ok(()),
            Err(error) => return Err(about("standard output")(error)),
            Ok(()) if reader.agents.is_empty() => return Err(afield_client::Error::Closed.into()),
            Ok(()) => std::thread::sleep(FOLLOW_INTERVAL),
        }
    }
}
