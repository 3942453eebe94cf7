//! Notices when `dotnet build` hands its compilations to a server at home.
//!
//! A build leaves that server behind for ten minutes. It listens on a socket in `/tmp`, whatever `TMPDIR` is, and has the socket's
//! name in its arguments. The results are right, but the node does not compute them.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use afield_linux::{Pid, proc};
use afield_sync::Mutex;

use crate::threads::small_thread;

/// Each socket takes a search of home's processes.
const SOCKETS_MAX: usize = 8;

const PROGRAMS: [&str; 2] = ["dotnet", "VBCSCompiler"];

/// The names in `/tmp` to which one job has connected.
#[derive(Debug, Default)]
pub(crate) struct Sockets(Mutex<Vec<Vec<u8>>>);

impl Sockets {
    /// Examines a `connect` to this `struct sockaddr`. Another thread will `show` any hint.
    pub(crate) fn examine(&self, address: &[u8], show: impl FnOnce(String) + Send + 'static) {
        let Some(name) = name_in_tmp(address) else {
            return;
        };
        {
            let mut seen = self.0.lock();
            if seen.len() >= SOCKETS_MAX || seen.iter().any(|other| other == name) {
                return;
            }
            seen.push(name.to_owned());
        }

        let argument = [b"-pipename:", name].concat();
        let search = move || match proc::processes() {
            Ok(all) => {
                if let Some(server) = all.into_iter().find(|pid| is_server(*pid, &argument)) {
                    show(format!(
                        ".NET's compiler server (pid {server}) compiles for this job, and it runs on this machine. To compile on the \
                         node, end it with `dotnet build-server shutdown` here, or add `-p:UseSharedCompilation=false`. If your jobs \
                         leave no results in /tmp, `private_tmp = true` in afield.toml gives them a server of their own"
                    ));
                }
            }
            Err(error) => tracing::debug!("looking for a compiler server: {error}"),
        };
        if let Err(error) = small_thread("advice").spawn(search) {
            tracing::debug!("no thread to look for a compiler server: {error}");
        }
    }
}

fn name_in_tmp(address: &[u8]) -> Option<&[u8]> {
    let path = address.strip_prefix(&(libc::AF_UNIX as u16).to_ne_bytes())?;
    let name = path.split(|byte| *byte == 0).next()?.strip_prefix(b"/tmp/")?;
    (!name.contains(&b'/')).then_some(name)
}

/// The deputy of a server on a node has the same arguments, but its program is afield. A server in a container, as on a node that
/// is this machine, does not listen on home's socket.
fn is_server(pid: Pid, argument: &[u8]) -> bool {
    let is_dotnet = proc::link(&format!("{pid}/exe")).is_ok_and(|program| {
        let program = Path::new(std::ffi::OsStr::from_bytes(&program));
        PROGRAMS.iter().any(|name| program.ends_with(name))
    });
    is_dotnet
        && proc::link(&format!("{pid}/ns/mnt"))
            .is_ok_and(|its| proc::link("self/ns/mnt").is_ok_and(|own| own == its))
        && proc::bytes(&format!("{pid}/cmdline"))
            .is_ok_and(|line| line.split(|byte| *byte == 0).any(|word| word == argument))
}
