//! The `afield log` command.

use afield_client::{Line, LineWriter};
use serde_json::json;

use super::coordination::{self, display_value};
use super::output;
use crate::cli::Log;
use crate::config::Options;
use crate::failure::Failure;

/// Prints the event log in logical time order.
pub fn log(choice: &Log, options: &Options) -> Result<u8, Failure> {
    let hub = match choice.follow {
        true => Some(coordination::connect(options)?),
        false => coordination::connect_if_running(options)?,
    };
    let Some(mut hub) = hub else { return Ok(0) };
    let mut after = choice.after;
    loop {
        let wait = (!choice.follow).then_some(0);
        let request = LineWriter::new("log").value("after", after).maybe("wait", wait);
        let reply = hub.ask(&request.finish(), &[])?;
        let text: String = reply.lines().map(|line| show(line, choice.json)).collect();
        if text.is_empty() && !choice.follow {
            return Ok(0);
        }
        output(&text)?;
        after = reply.line().number("last").ok().flatten().unwrap_or(after);
    }
}

fn show(line: Line<'_>, as_json: bool) -> String {
    let number = |key| line.number::<u64>(key).ok().flatten().unwrap_or(0);
    if as_json {
        let object = json!({
            "time": number("time"),
            "wall_ms": number("wall_ms"),
            "kind": line.verb(),
            "pid": number("pid"),
            "text": line.value("text").unwrap_or_default(),
        });
        return format!("{object}\n");
    }
    let of_day = number("wall_ms") / 1000 % 86_400;
    let clock = format!("{:02}:{:02}:{:02}", of_day / 3600, of_day / 60 % 60, of_day % 60);
    format!(
        "{:>6} {clock} {:<7} {:>7} {}\n",
        number("time"),
        line.verb(),
        number("pid"),
        display_value(line, "text")
    )
}
