//! The `afield mail` command.

use std::ffi::OsString;
use std::io::{self, IsTerminal, Read, Write};
use std::process::Stdio;

use afield_client::{Delivery, Error, Line, LineWriter, MESSAGE_BYTES_MAX, Mailbox, Message, SendOptions};
use serde_json::json;

use super::hub::{self, display_value, limit};
use crate::cli::{MailCommand, Outgoing};
use crate::config::Settings;
use crate::failure::Failure;
use crate::output::{self, output, table};

/// Runs an `afield mail` subcommand, with the mailboxes of `node` or else the agent's.
pub fn mail(command: MailCommand, settings: &Settings, node: Option<&str>) -> Result<u8, Failure> {
    let connect = || hub::connect(settings, node);
    match command {
        MailCommand::Send {
            mail,
            received,
            unacknowledged,
        } => {
            let delivery = match (received, unacknowledged) {
                (true, _) => Delivery::Received,
                (_, true) => Delivery::Unacknowledged,
                _ => Delivery::Kept,
            };
            let (body, how) = prepare(&mail, delivery)?;
            let sent = connect()?.mailbox(&mail.name).send_with(&body, &how);
            sent.map_err(|error| mailbox_failure(&mail.name, error))?;
        }
        MailCommand::Call(mail) => {
            let (body, how) = prepare(&mail, Delivery::Received)?;
            let answer = connect()?.mailbox(&mail.name).call(&body, &how);
            let answer = answer.map_err(|error| mailbox_failure(&mail.name, error))?;
            print(&answer, false)?;
        }
        MailCommand::Receive {
            patience,
            follow,
            name,
            command,
        } => {
            let mut mailbox = connect()?.mailbox(&name);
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
            let reply = connect()?.ask(&line, &[])?;
            output(&format!("{}\n", String::from_utf8_lossy(&reply.body)))?;
        }
        MailCommand::List { json } => list(json, settings, node)?,
    }
    Ok(0)
}

fn mailbox_failure(name: &str, error: Error) -> Failure {
    let failure = Failure::from(error);
    Failure {
        message: format!("mailbox {name}: {}", failure.message),
        ..failure
    }
}

/// Returns the message given on the command line, or else read from standard input, and how to send it.
fn prepare(mail: &Outgoing, delivery: Delivery) -> Result<(Vec<u8>, SendOptions), Failure> {
    let body = match &mail.message {
        Some(text) => text.as_encoded_bytes().to_vec(),
        None => {
            let mut body = Vec::new();
            let most = MESSAGE_BYTES_MAX as u64 + 1;
            let read = io::stdin().lock().take(most).read_to_end(&mut body);
            read.map_err(|error| failure!("standard input: {error}"))?;
            body
        }
    };
    if body.len() > MESSAGE_BYTES_MAX {
        bail!("a message is limited to {MESSAGE_BYTES_MAX} bytes: send the name of a file");
    }
    let how = SendOptions {
        delivery,
        direct: mail.direct,
        wait: limit(&mail.patience),
    };
    Ok((body, how))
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
    let mut child = hub::spawn(&mut command)?;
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
        bail!("a reply is limited to {MESSAGE_BYTES_MAX} bytes");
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
    written.map_err(|error| failure!("standard output: {error}"))
}

fn list(as_json: bool, settings: &Settings, node: Option<&str>) -> Result<(), Failure> {
    let reply = hub::ask(settings, node, "mailboxes")?;
    let lines = Vec::from_iter(reply.iter().flat_map(|reply| reply.lines()));
    let object = |line: &Line<'_>| {
        let number = |key| line.number::<u64>(key).ok().flatten();
        json!({
            "name": line.name().unwrap_or_default(),
            "messages": number("messages"),
            "bytes": number("bytes"),
            "receivers": number("receivers"),
        })
    };
    let row = |line: &Line<'_>| {
        let value = |key| display_value(*line, key);
        let name = line.name().unwrap_or_default().into_owned();
        [name, value("messages"), value("bytes"), value("receivers")]
    };
    let heading = ["MAILBOX", "MESSAGES", "BYTES", "RECEIVERS"];
    output::list(&lines, as_json, object, |all| table(heading, all.iter().map(row)))
}
