//! The `afield lock` and `afield locks` commands.

use std::io;
use std::os::unix::process::CommandExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use afield_client::{AgreedLock, Error, Line, LockOptions, TokenLock};
use afield_linux::Pid;
use rustix::io::FdFlags;
use rustix::process::{Signal, kill_process};
use serde_json::json;

use super::hub::{self, display_value, duration};
use crate::cli::{Lock, LockKind, Locks};
use crate::config::Settings;
use crate::failure::{EXIT_INTERNAL, Failure};
use crate::output::{list, table};

/// Time between `SIGTERM` and `SIGKILL` for a command that has lost its lock. Together with
/// `HOLDER_SILENCE_MAX`, it must stay below `AUTHORITY_SILENCE_MAX`, after which the next waiter gets the lock.
const END_TIME_MAX: Duration = Duration::from_secs(5);

/// An acquired lock of any kind.
enum Held {
    Home(afield_client::Lock),
    Agreed(AgreedLock),
    Token(TokenLock),
}

impl Held {
    fn token(&self) -> u64 {
        match self {
            Self::Home(lock) => lock.token(),
            Self::Agreed(lock) => lock.token(),
            Self::Token(lock) => lock.token(),
        }
    }

    fn wait_until_lost(self) -> Error {
        match self {
            Self::Home(mut lock) => lock.wait_until_lost(),
            Self::Agreed(lock) => lock.wait_until_lost(),
            Self::Token(lock) => lock.wait_until_lost(),
        }
    }
}

/// Runs a command while holding a lock, like flock(1).
pub fn lock(choice: Lock, settings: &Settings) -> Result<u8, Failure> {
    let (kind, agent) = (kind(&choice)?, || hub::connect(settings, None));
    if let Some(token) = choice.check {
        let hubs = match choice.at.is_empty() {
            true => vec![Ok(agent()?)],
            false => hub::connect_to_all(settings, &choice.at)?,
        };
        return Ok(u8::from(!afield_client::is_held(hubs, &choice.name, token)?));
    }
    let wanted = LockOptions {
        shared: choice.shared,
        wait: duration(if choice.no_wait { Some(0.0) } else { choice.wait }),
        lease: duration(choice.lease),
    };
    let taken = match kind {
        LockKind::Home => agent()?.lock(&choice.name, &wanted).map(Held::Home),
        LockKind::Agreed => {
            let hubs = hub::connect_to_all(settings, &choice.at)?;
            AgreedLock::take(hubs, &choice.name, &wanted).map(Held::Agreed)
        }
        LockKind::Token => {
            let (name, travel) = hub::token_lock_request(settings, &choice.name, &choice.at)?;
            TokenLock::take((agent()?, agent()?), &name, &travel, &wanted).map(Held::Token)
        }
    };
    let lock = match taken {
        Err(Error::TimedOut) => return Ok(choice.conflict_exit_code),
        other => other?,
    };
    let words = match choice.shell {
        Some(text) => {
            let shell = std::env::var_os("SHELL").filter(|shell| !shell.is_empty());
            vec![shell.unwrap_or("/bin/sh".into()), "-c".into(), text]
        }
        None => choice.command,
    };
    let mut command = hub::command(&words, "AFIELD_LOCK_TOKEN", lock.token().to_string());
    if let (Held::Home(lock), false) = (&lock, choice.close) {
        // Every process with this descriptor holds the lock, including the command's children.
        rustix::io::fcntl_setfd(lock.connection(), FdFlags::empty())
            .map_err(|errno| Failure::internal(io::Error::from(errno)))?;
    }
    if choice.no_fork {
        let error = command.exec();
        return Err(Failure::not_started(command.get_program(), &error));
    }
    let mut child = hub::spawn(&mut command)?;
    let is_lost = Arc::new(AtomicBool::new(false));
    let pid = rustix::process::Pid::from_child(&child);
    let (lost, name) = (Arc::clone(&is_lost), choice.name);
    // Home fences only the holders of its own locks. For the others, this name makes a node pause the job in an outage.
    let thread_name = match lock {
        Held::Home(_) => "afield lock",
        _ => afield_link::outage::LEASE_THREAD,
    };
    let watch = move || {
        let why = lock.wait_until_lost();
        lost.store(true, Ordering::Release);
        afield_proto::print_notice(format!("lock {name} is lost, terminating its command: {why}"));
        let _ = kill_process(pid, Signal::TERM);
        std::thread::sleep(END_TIME_MAX);
        let _ = kill_process(pid, Signal::KILL);
    };
    if let Err(error) = std::thread::Builder::new()
        .name(thread_name.to_owned())
        .spawn(watch)
    {
        child.kill().map_err(Failure::internal)?;
        return Err(Failure::internal(error));
    }

    let status = child.wait().map_err(Failure::internal)?;
    Ok(match is_lost.load(Ordering::Acquire) {
        true => EXIT_INTERNAL,
        false => hub::code(status),
    })
}

/// Determines the lock kind from the options and rejects invalid combinations.
fn kind(choice: &Lock) -> Result<LockKind, Failure> {
    let (kind, has_nodes) = (choice.kind, !choice.at.is_empty());
    let wrong = match kind {
        Some(LockKind::Agreed | LockKind::Token) if !has_nodes => {
            "this kind of lock needs nodes that all participating homes trust: --at NODE,NODE,NODE"
        }
        Some(LockKind::Home) if has_nodes => "--at cannot be used with --kind home, which needs no nodes",
        Some(LockKind::Token) if choice.shared => {
            "a token has one holder: --shared requires --kind home or --kind agreed"
        }
        Some(LockKind::Token) if choice.check.is_some() => {
            "a token's fencing numbers cannot be queried: make the protected resource reject numbers lower \
             than the highest it has seen"
        }
        Some(kind) => return Ok(kind),
        None if has_nodes => return Ok(LockKind::Agreed),
        None => return Ok(LockKind::Home),
    };
    Err(Failure::internal(wrong))
}

/// Lists the holders and waiters of all locks.
pub fn locks(choice: &Locks, settings: &Settings) -> Result<(), Failure> {
    let reply = hub::ask(settings, choice.at.as_deref(), "locks")?;
    let processes = afield_proto::agents::processes(&settings.runtime())?;
    let place = |line: &Line<'_>| {
        let pid = line.number::<Pid>("pid").ok().flatten();
        let process = processes.iter().find(|process| Some(process.pid) == pid);
        // For a process of another home, show that home instead of a node.
        let home = line.value("home").map(|home| home.into_owned());
        home.unwrap_or_else(|| process.map_or("home", |process| process.node.as_str()).to_owned())
    };
    let lines: Vec<_> = reply.iter().flat_map(|reply| reply.lines()).collect();
    let object = |line: &Line<'_>| {
        json!({
            "name": line.name().unwrap_or_default(),
            "state": if line.verb() == "holds" { "holds" } else { "waits" },
            "shared": line.has("shared"),
            "token": line.number::<u64>("token").ok().flatten(),
            "pid": line.number::<u32>("pid").ok().flatten(),
            "node": place(line),
            "reachable": !line.has("unreachable"),
            "seconds": line.number::<f64>("seconds").ok().flatten(),
        })
    };
    let row = |line: &Line<'_>| {
        let name = line.name().unwrap_or_default().into_owned();
        let mode = if line.has("shared") { "shared" } else { "exclusive" };
        let lost = line.has("unreachable").then_some(", unreachable");
        let state = format!("{} {mode}{}", line.verb(), lost.unwrap_or_default());
        let [token, pid, seconds] = ["token", "pid", "seconds"].map(|key| display_value(*line, key));
        [name, state, token, pid, place(line), seconds]
    };
    let heading = ["LOCK", "STATE", "TOKEN", "PID", "NODE", "SECONDS"];
    list(&lines, choice.json, object, |all| {
        table(heading, all.iter().map(row))
    })
}
