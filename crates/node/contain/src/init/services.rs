//! Recognizes a member's connection to one of the [services](crate::services) that need help, and provides `NOTIFY_SOCKET`.

use std::fs::File;
use std::io::{self, Read as _};
use std::os::fd::OwnedFd;

use afield_guests::contained::MemberCall;
use afield_linux::Pid;
use afield_linux::proc::{self, Stat};
use rustix::fs::{FileType, OFlags};
use rustix::net::{self, AddressFamily, SocketType};

use super::ending::TERMINAL_FIELD;
use super::mounts::HIDDEN;
use super::terminal::TERMINALS;
use super::{Init, calls};
use crate::Settings;
use crate::messages::{Address, ToRelay};
use crate::services::{Cookie, Service, find_cookie, notify_address};

const DISPLAY_PORT_FIRST: u16 = 6000;
const KEY_BOX: &[u8] = b"/S.keyboxd";
const AUTHORITY_BYTES_MAX: u64 = 1 << 20;

pub(super) fn recognize(init: &Init, call: &MemberCall, address: &Address) -> Option<Service> {
    let display = match address {
        Address::Path(path) if path.ends_with(b"/run/nscd/socket") => {
            let host = rustix::system::uname().nodename().to_bytes().to_vec();
            return Some(Service::NameCache { host });
        }
        Address::Path(path) if path.ends_with(b"/S.gpg-agent") => return key_agent(init, call),
        Address::Path(path) if path.ends_with(KEY_BOX) => return Some(Service::KeyBox),
        Address::Path(path) => str::from_utf8(path)
            .ok()?
            .rsplit_once("/.X11-unix/X")?
            .1
            .to_owned(),
        Address::Internet(address) if address.ip().is_loopback() => {
            let number = address.port().checked_sub(DISPLAY_PORT_FIRST)?.to_string();
            let variable = String::from_utf8(proc::variable(call.pid, "DISPLAY")?).ok()?;
            (variable.rsplit_once(':')?.1.split('.').next()? == number).then_some(number)?
        }
        Address::Internet(_) => return None,
    };

    Some(Service::Display {
        cookie: cookie(init, call, &display),
        is_unix: matches!(address, Address::Path(_)),
    })
}

/// Call when a member connects to a socket that another has bound at `path` among home's files, where home cannot reach it.
pub(super) fn note_local_server(init: &Init, path: &[u8]) {
    if path.ends_with(KEY_BOX) {
        let text = "gpg uses a keyboxd in the container, which locks your public keys against gpg at home. One at home serves both: run \
                    `gpgconf --kill keyboxd` in the container, and then `gpgconf --launch keyboxd` at home";
        init.tell_user(text.to_owned());
    }
}

/// Only the job's own terminal has a counterpart at home. For another, such as a pane of tmux, home gets a name that leads nowhere.
fn key_agent(init: &Init, call: &MemberCall) -> Option<Service> {
    let controlling = |pid: Pid| {
        let device: i32 = Stat::of(pid).ok()?.field(TERMINAL_FIELD)?;
        (device != 0).then(|| rustix::fs::minor((device as u32).into()))
    };

    let number = controlling(call.pid)?;
    let at_home = (init.home_terminal.clone()).filter(|_| controlling(Pid::current()) == Some(number));
    Some(Service::KeyAgent {
        terminal: format!("{TERMINALS}/{number}"),
        at_home: at_home.unwrap_or_else(|| format!("{HIDDEN}{TERMINALS}/{number}")),
    })
}

/// Returns the cookie that the caller would find at home. Like the caller, this takes an unreadable file for an empty one.
fn cookie(init: &Init, call: &MemberCall, display: &str) -> Option<Cookie> {
    let default = || Some([&proc::variable(call.pid, "HOME")?[..], b"/.Xauthority"].concat());
    let path = proc::variable(call.pid, "XAUTHORITY").or_else(default)?;
    let file = calls::resolve(call, &path, OFlags::empty()).ok()?;

    // Init must read nothing that the caller could not.
    if call.has_other_user || init.mounts.type_at_home(&file).ok()? != Some(FileType::RegularFile) {
        return None;
    }

    let mut bytes = Vec::new();
    File::open(calls::link_to(&file))
        .ok()?
        .take(AUTHORITY_BYTES_MAX)
        .read_to_end(&mut bytes)
        .ok()?;
    find_cookie(&bytes, &init.home_name, display.as_bytes())
}

/// `sd_notify` names its socket in a `sendmsg`, which is not intercepted. The job therefore gets one of its own. Also returns the
/// message with which the relay makes it lead home.
pub(super) fn bind_notifications(settings: &Settings) -> io::Result<Option<(ToRelay, OwnedFd)>> {
    let Some(address) = &settings.containment.notify_socket else {
        return Ok(None);
    };

    let name = crate::notify_socket(settings.containment, settings.pid);
    let socket = net::socket(AddressFamily::UNIX, SocketType::DGRAM, None)?;
    net::bind(&socket, &notify_address(name.as_bytes())?)?;
    Ok(Some((ToRelay::Notifications(address.clone()), socket)))
}
