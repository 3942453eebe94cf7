//! The `afield mail` command.

use std::ffi::OsString;
use std::io::{self, IsTerminal, Read, Write};
use std::os::unix::ffi::OsStringExt;
use std::process::Stdio;

use afield_client::{Delivery, Error, LineWriter, MESSAGE_BYTES_MAX, Mailbox, Message, SendOptions};
use afield_proto::text::json_document;
use serde_json::json;

use super::hub::{self, Authority, display_value, limit};
use crate::cli::MailCommand;
use crate::failure::Failure;
use crate::output::{output, table};

/// Runs an `afield mail` subcommand.
pub fn mail(command: MailCommand, authority: &Authority<'_>) -> Result<u8, Failure> {
    match command {
        MailCommand::Send {
            patience,
            direct,
            received,
            unacknowledged,
            name,
            message,
        } => {
            let body = body(message)?;
            let delivery = match (received, unacknowledged) {
                (true, _) => Delivery::Received,
                (_, true) => Delivery::Unacknowledged,
                _ => Delivery::Kept,
            };
            let how = SendOptions {
                delivery,
                direct,
                wait: limit(&patience),
            };
            let mailbox = authority.connect()?.mailbox(&name);
            { mailbox }
                .send_with(&body, &how)
                .map_err(|error| mailbox_failure(&name, error))?;
            Ok(0)
        }
        MailCommand::Call {
            patience,
            direct,
            name,
            message,
        } => {
            let body = body(message)?;
            let how = SendOptions {
                delivery: Delivery::Received,
                direct,
                wait: limit(&patience),
            };
            let mut mailbox = authority.connect()?.mailbox(&name);
            let answer = mailbox
                .call(&body, &how)
                .map_err(|error| mailbox_failure(&name, error))?;
            print(&answer, false)?;
            Ok(0)
        }
        MailCommand::Receive {
            patience,
            follow,
            name,
            command,
        } => {
            let mut mailbox = authority.connect()?.mailbox(&name);
            loop {
                let Some(message) = mailbox.receive(limit(&patience))? else {
                    return Ok(hub::EXIT_UNAVAILABLE);
                };
                let status = process(&mut mailbox, &message, &command, follow)?;
                if status != 0 || !follow {
                    return Ok(status);
                }
            }
        }
        MailCommand::Open { name } => {
            let line = LineWriter::new("open").word(&name).finish();
            let reply = authority.connect()?.ask(&line, &[])?;
            output(&format!("{}\n", String::from_utf8_lossy(&reply.body)))?;
            Ok(0)
        }
        MailCommand::List { json } => list(json, authority),
    }
}

fn mailbox_failure(name: &str, error: Error) -> Failure {
    let failure = Failure::from(error);
    Failure {
        message: format!("mailbox {name}: {}", failure.message),
        ..failure
    }
}

/// Returns the message given on the command line, or else reads it from standard input.
fn body(message: Option<OsString>) -> Result<Vec<u8>, Failure> {
    let body = match message {
        Some(text) => text.into_vec(),
        None => {
            let mut body = Vec::new();
            let most = MESSAGE_BYTES_MAX as u64 + 1;
            let read = io::stdin().lock().take(most).read_to_end(&mut body);
            read.map_err(|error| Failure::internal(format!("standard input: {error}")))?;
            body
        }
    };
    match body.len() {
        bytes if bytes > MESSAGE_BYTES_MAX => Err(Failure::internal(format!(
            "a message is limited to {MESSAGE_BYTES_MAX} bytes: send the name of a file"
        ))),
        _ => Ok(body),
    }
}

/// Prints a received message or passes it to the command `words`, and acknowledges it on success.
fn process(
    mailbox: &mut Mailbox,
    message: &Message,
    words: &[OsString],
    follow: bool,
) -> Result<u8, Failure> {
    if words.is_empty() {
        print(&message.body, follow)?;
        mailbox.acknowledge()?;
        return Ok(0);
    }
    let mut command = hub::command(words, "AFIELD_MAIL_FROM", message.from.to_string());
    command.stdin(Stdio::piped());
    if message.is_call {
        command.stdout(Stdio::piped());
    }
    let mut child = command
        .spawn()
        .map_err(|error| Failure::not_started(command.get_program(), &error))?;
    let (stdin, stdout) = (child.stdin.take(), child.stdout.take());
    // A command need not read its message.
    afield_home_sys::signals::ignore_broken_pipes();
    let answer = std::thread::scope(|scope| {
        scope.spawn(move || stdin.map(|mut stdin| stdin.write_all(&message.body)));
        let mut answer = Vec::new();
        stdout.map_or(Ok(0), |mut stdout| stdout.read_to_end(&mut answer))?;
        io::Result::Ok(answer)
    });
    let status = child.wait().map_err(Failure::internal)?;
    let answer = answer.map_err(Failure::internal)?;
    if answer.len() > MESSAGE_BYTES_MAX {
        return Err(Failure::internal(format!(
            "a reply is limited to {MESSAGE_BYTES_MAX} bytes"
        )));
    }
    if status.success() {
        mailbox.answer(&answer)?;
    }
    Ok(hub::code(status))
}

/// Writes a message verbatim to standard output. Adds a missing final newline on a terminal or if
/// `is_one_of_many` is set.
fn print(body: &[u8], is_one_of_many: bool) -> Result<(), Failure> {
    let mut stdout = io::stdout().lock();
    let needs_end = !body.ends_with(b"\n") && (is_one_of_many || stdout.is_terminal());
    let end: &[u8] = if needs_end { b"\n" } else { b"" };
    let written = stdout.write_all(body).and_then(|()| stdout.write_all(end));
    let written = written.and_then(|()| stdout.flush());
    written.map_err(|error| Failure::internal(format!("standard output: {error}")))
}

fn list(as_json: bool, authority: &Authority<'_>) -> Result<u8, Failure> {
    let reply = match authority.connect_if_running()? {
        Some(mut hub) => Some(hub.ask("mailboxes", &[])?),
        None => None,
    };
    let lines = reply.iter().flat_map(|reply| reply.lines());
    let text = if as_json {
        let object = |line: afield_client::Line<'_>| {
            let number = |key| line.number::<u64>(key).ok().flatten();
            json!({
                "name": line.name().unwrap_or_default(),
                "messages": number("messages"),
                "bytes": number("bytes"),
                "receivers": number("receivers"),
            })
        };
        json_document(lines.map(object).collect::<serde_json::Value>())
    } else {
        let row = |line: afield_client::Line<'_>| {
            let name = line.name().unwrap_or_default().into_owned();
            [
                name,
                display_value(line, "messages"),
                display_value(line, "bytes"),
                display_value(line, "receivers"),
            ]
        };
        table(
            ["MAILBOX", "MESSAGES", "BYTES", "RECEIVERS"],
            &lines.map(row).collect::<Vec<_>>(),
        )
    };
    output(&text)?;
    Ok(0)
}
