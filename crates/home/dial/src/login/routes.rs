//! Notices that the user's configuration sends an ssh name somewhere else.
//!
//! `ssh -G` says where a name leads, and which files decide that. It runs again only when one of them or `PATH` has changed, so a job
//! usually pays a few `stat`s. A change in DNS, or in what a `ProxyCommand` or `Match exec` does, goes unnoticed while the connection lasts.

use std::collections::{BTreeSet, HashMap};
use std::fs::{self, File};
use std::io::{self, Read, Seek};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use afield_proto::ssh::Destination;
use afield_sync::Mutex;
use rustix::fs::{MemfdFlags, memfd_create};

use super::{user_command, variable};

/// The settings that choose the machine and the account.
const SETTINGS: [&str; 5] = ["hostname", "port", "user", "proxyjump", "proxycommand"];
const HOSTS: &str = "/etc/hosts";

/// `Match exec` can run any command.
const QUERY_TIME_MAX: Duration = Duration::from_secs(10);
const OUTPUT_BYTES_MAX: u64 = 1 << 20;

/// A file that has changed more recently may change again and keep its times.
const TIME_RESOLUTION: Duration = Duration::from_secs(2);

/// The way to a machine. Two routes may well lead to the same one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Route(Vec<String>);

impl Route {
    /// Finds the route that ssh would take in `environment`.
    pub fn find(url: &str, environment: &[Vec<u8>]) -> Option<Self> {
        Reading::take(url, environment).route
    }

    /// Returns the options that make ssh take this route, whatever its configuration says now. They cannot overrule `/etc/hosts`.
    pub(super) fn options(&self) -> impl Iterator<Item = &str> {
        let settings = self
            .0
            .iter()
            .map(String::as_str)
            .filter(|line| line.contains(' '));
        let is_direct = !self.0.iter().any(|line| line.starts_with("proxy"));
        let all = settings.chain(is_direct.then_some("proxycommand none"));
        all.flat_map(|setting| ["-o", setting])
    }
}

/// The latest route of each ssh URL.
#[derive(Default)]
pub struct Routes(Mutex<HashMap<String, Arc<Reading>>>);

/// A route, and what it depends on.
struct Reading {
    route: Option<Route>,
    /// `PATH` chooses the program, which may be a wrapper with another configuration.
    search_path: Option<Vec<u8>>,
    /// `None` if they cannot be trusted to show a change.
    stamps: Option<Vec<(PathBuf, Option<Stamp>)>>,
}

/// A file's inode, and its `ctime` in seconds and nanoseconds.
type Stamp = (u64, i64, i64);

impl Routes {
    /// Returns the route that [`refresh`](Self::refresh) has last found.
    pub fn get(&self, url: &str) -> Option<Route> {
        self.0.lock().get(url)?.route.clone()
    }

    /// Finds the route that ssh would take in `environment`. Returns whether it replaces another.
    pub fn refresh(&self, url: &str, environment: &[Vec<u8>]) -> bool {
        let known = self.0.lock().get(url).cloned();
        if known.is_some_and(|known| known.is_current(environment)) {
            return false;
        }

        let mut new = Reading::take(url, environment);
        let mut all = self.0.lock();
        let former = all.get(url).and_then(|known| known.route.clone());
        new.route = new.route.or(former.clone());
        let has_changed = former.is_some() && new.route != former;
        all.insert(url.to_owned(), Arc::new(new));
        has_changed
    }
}

impl Reading {
    fn take(url: &str, environment: &[Vec<u8>]) -> Self {
        let began = SystemTime::now();
        let output = query(url, environment).unwrap_or_else(|error| {
            tracing::info!("cannot tell where {url} leads: `ssh -G`: {error}");
            String::new()
        });

        // The user's own file may not exist yet.
        let home = variable(environment, "HOME").and_then(|home| str::from_utf8(home).ok());
        let own = home.map(|home| Path::new(home).join(".ssh/config"));
        let paths = sources(&output).into_iter().chain(own).chain([HOSTS.into()]);
        let stamps = Vec::from_iter(paths.map(|path| (path.clone(), stamp(&path))));

        let settled = (began - TIME_RESOLUTION).duration_since(SystemTime::UNIX_EPOCH);
        let settled = settled.map_or(0, |time| time.as_secs() as i64);
        let is_settled = stamps.iter().flat_map(|it| it.1).all(|stamp| stamp.1 < settled);

        // A machine need not have this file.
        let hosts = fs::read(HOSTS).unwrap_or_default();
        Self {
            route: route(&output, &String::from_utf8_lossy(&hosts)),
            search_path: variable(environment, "PATH").map(<[u8]>::to_vec),
            stamps: is_settled.then_some(stamps),
        }
    }

    fn is_current(&self, environment: &[Vec<u8>]) -> bool {
        let is_unchanged = |(path, known): &(PathBuf, _)| stamp(path) == *known;
        self.search_path.as_deref() == variable(environment, "PATH")
            && self.stamps.as_ref().is_some_and(|it| it.iter().all(is_unchanged))
    }
}

fn stamp(path: &Path) -> Option<Stamp> {
    let file = fs::metadata(path).ok()?;
    Some((file.ino(), file.ctime(), file.ctime_nsec()))
}

/// Returns ssh's settings for `url` together with its log. If ssh fails, there is only the log.
fn query(url: &str, environment: &[Vec<u8>]) -> io::Result<String> {
    // A daemon that `Match exec` has started would keep a pipe open.
    let mut output = File::from(memfd_create("ssh-settings", MemfdFlags::CLOEXEC)?);
    let mut ssh = user_command("ssh", environment)
        .args(["-G", "-v"])
        .args(Destination::of(url).arguments())
        .stdin(Stdio::null())
        .stdout(output.try_clone()?)
        .stderr(output.try_clone()?)
        .spawn()?;

    let began = Instant::now();
    while ssh.try_wait()?.is_none() {
        if began.elapsed() >= QUERY_TIME_MAX {
            ssh.kill()?;
        }
        std::thread::sleep(Duration::from_millis(1));
    }

    let mut bytes = Vec::new();
    output.rewind()?;
    output.take(OUTPUT_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Lists the files that ssh has read, and the directories in which a new file may be included.
fn sources(output: &str) -> BTreeSet<PathBuf> {
    let mut paths = BTreeSet::new();
    for line in output.lines().filter_map(|line| line.strip_prefix("debug1: ")) {
        let read = line.strip_prefix("Reading configuration data ");
        let missing = || {
            Some(
                line.strip_suffix(" matched no files")?
                    .split_once(": include ")?
                    .1,
            )
        };
        if let Some(path) = read.or_else(missing) {
            paths.extend(Path::new(path).ancestors().take(2).map(PathBuf::from));
        }
    }
    paths
}

/// Extracts the route from ssh's settings, and adds the addresses that the text of `/etc/hosts` gives its host.
fn route(output: &str, hosts: &str) -> Option<Route> {
    let host = output.lines().find_map(|line| line.strip_prefix("hostname "))?;
    let is_setting = |line: &&str| {
        line.split_once(' ')
            .is_some_and(|(key, _)| SETTINGS.contains(&key))
    };

    let addresses = hosts.lines().filter_map(|line| {
        let mut words = line.split('#').next()?.split_whitespace();
        words
            .next()
            .filter(|_| words.any(|name| name.eq_ignore_ascii_case(host)))
    });
    let lines = output.lines().filter(is_setting).chain(addresses);
    Some(Route(lines.map(str::to_owned).collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    const OUTPUT: &str = "debug1: Reading configuration data /home/a b/.ssh/config\r\n\
        debug1: /home/a b/.ssh/config line 1: include /etc/more/*.conf matched no files\r\n\
        user me\nhostname box\nport 22\nproxyusefdpass no\n";

    #[test]
    fn a_route_depends_only_on_its_own_settings_and_addresses() {
        let first = route(OUTPUT, "10.0.0.1 BOX\n").unwrap();
        assert_eq!(first.0, ["user me", "hostname box", "port 22", "10.0.0.1"]);

        let hosts = "10.0.0.1 other box # new\n10.0.0.2 boxes # box\n#10.0.0.3 box\n";
        assert_eq!(route(&OUTPUT.replace(" no\n", " yes\n"), hosts), Some(first));
        assert_eq!(route("bad configuration option", hosts), None);
    }

    #[test]
    fn sources_include_the_directories_of_patterns() {
        let expected = [
            "/etc/more",
            "/etc/more/*.conf",
            "/home/a b/.ssh",
            "/home/a b/.ssh/config",
        ];
        assert_eq!(sources(OUTPUT), expected.map(PathBuf::from).into());
    }

    #[test]
    fn any_part_of_the_output_can_be_parsed() {
        for start in 0..OUTPUT.len() {
            for end in start..OUTPUT.len() {
                let part = &OUTPUT[start..end];
                assert!(sources(part).len() <= 4);
                assert!(route(part, part).is_none() || part.contains("hostname "));
            }
        }
    }
}
