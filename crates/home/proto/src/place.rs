//! Addresses of the nodes on which a job can run.

use std::fmt;
use std::time::Duration;

use afield_link::secure::Fingerprint;
use serde::{Deserialize, Serialize};

/// A node's address, and the name by which the user knows it.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct NamedNode {
    pub place: Place,
    pub name: String,
}

impl NamedNode {
    pub fn embedded() -> Self {
        Self {
            place: Place::Embedded,
            name: "embedded".to_owned(),
        }
    }
}

/// The address of a node, which tells home how to connect to the node or start it.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Place {
    /// A node that runs on the home machine itself. The agent starts this node on first use.
    Embedded,
    /// A node daemon reached over TCP.
    Tcp {
        /// The daemon's address, as `HOST:PORT`.
        address: String,
        /// The fingerprint of the key that the node must present.
        key: Fingerprint,
    },
    /// A machine reached through ssh, given as `ssh://[USER@]HOST[:PORT]`, and options as in
    /// [`Shell::options`].
    Ssh(String, String),
    /// A machine reached through a command that opens a shell on it.
    Shell(Shell),
}

/// A command that connects its standard streams to a shell (`sh`) on a node.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Shell {
    /// The program and its arguments.
    pub words: Vec<String>,
    /// The node's number, counting from 1. A command such as `srun` can be run several times to start several
    /// nodes. Each run receives its number in the environment variable `AFIELD_INSTANCE`.
    pub instance: u32,
    /// Time without a job after which the node shuts down.
    pub idle_seconds: u32,
    /// The priority and limits of this home's guests, as in `authorized_homes`.
    pub options: String,
}

impl Shell {
    /// Returns the number of CPUs that a node will have, if the `options` limit them or the command names them to
    /// Slurm or Kubernetes.
    pub fn declared_cpus(&self) -> Option<u32> {
        let limit = self
            .options
            .split([',', ' '])
            .find_map(|option| option.strip_prefix("cpus="));

        let is_own = |words: &[String]| words == ["node", "pod"] || words == ["node", "step"];
        let own = (self.words.iter().find_map(|word| word.strip_prefix("--cpus=")))
            .filter(|_| self.words.get(1..3).is_some_and(is_own));

        let declared = [limit, own, self.srun_option("--cpus-per-task", "-c")]
            .into_iter()
            .flatten();
        declared
            .filter_map(|cpus| cpus.parse().ok())
            .filter(|cpus| *cpus > 0)
            .min()
    }

    /// Returns whether each run of the command requests a new allocation, so that it cannot lead to a node that is
    /// about to end.
    pub fn is_request(&self) -> bool {
        self.is_srun() && !self.words.iter().any(|word| word.starts_with("--jobid"))
    }

    /// Returns how long an allocation lasts, if the command is a Slurm request that says so.
    pub fn time_limit(&self) -> Option<Duration> {
        let text = self.srun_option("--time", "-t").filter(|_| self.is_request())?;
        let units: &[u64] = match (text.contains('-'), text.matches(':').count()) {
            (true, _) => &[86_400, 3600, 60, 1],
            (false, 2) => &[3600, 60, 1],
            (false, _) => &[60, 1],
        };

        let mut seconds = 0;
        for (index, field) in text.split(['-', ':']).enumerate() {
            seconds += u64::from(field.parse::<u32>().ok()?) * units.get(index)?;
        }
        (seconds > 0).then(|| Duration::from_secs(seconds))
    }

    fn is_srun(&self) -> bool {
        self.words
            .first()
            .is_some_and(|program| program.ends_with("srun"))
    }

    /// Returns the last value of an option, if the command is `srun`.
    fn srun_option(&self, long: &str, short: &str) -> Option<&str> {
        let mut words = self.words.iter().enumerate().rev().filter(|_| self.is_srun());
        words.find_map(|(index, word)| match word == long || word == short {
            true => self.words.get(index + 1).map(String::as_str),
            false => (word.strip_prefix(long).and_then(|rest| rest.strip_prefix('=')))
                .or_else(|| word.strip_prefix(short)),
        })
    }
}

impl fmt::Display for Shell {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.words.join(" "))
    }
}

impl Place {
    /// Returns the priority and limits that home asks for.
    pub fn options(&self) -> &str {
        match self {
            Self::Ssh(_, options) | Self::Shell(Shell { options, .. }) => options,
            Self::Embedded | Self::Tcp { .. } => "",
        }
    }

    /// Returns whether both are reached in the same way, whatever their limits.
    pub fn has_route_of(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Ssh(one, _), Self::Ssh(other, _)) => one == other,
            (Self::Shell(one), Self::Shell(other)) => {
                one.words == other.words && one.instance == other.instance
            }
            (Self::Tcp { key: one, .. }, Self::Tcp { key: other, .. }) => one == other,
            _ => self == other,
        }
    }

    /// Returns this node address with its instance number set to `instance`.
    ///
    /// Only a `Shell` address has such a number. That address is a login command, such as `srun`, which
    /// afield may run several times to obtain several nodes. Other addresses are returned unchanged.
    pub fn instance(&self, instance: u32) -> Self {
        match self {
            Self::Shell(shell) => Self::Shell(Shell {
                instance,
                ..shell.clone()
            }),
            other => other.clone(),
        }
    }
}

impl fmt::Display for Place {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Embedded => formatter.write_str("embedded"),
            Self::Tcp { address, .. } => formatter.write_str(address),
            Self::Ssh(url, _) => formatter.write_str(url),
            Self::Shell(shell) => shell.fmt(formatter),
        }
    }
}

/// Returns whether `text` has the form `HOST:PORT`.
pub fn is_address(text: &str) -> bool {
    match text.rsplit_once(':') {
        Some((host, port)) => {
            let is_bare =
                !host.is_empty() && !host.contains(|letter: char| letter.is_whitespace() || letter == '/');
            is_bare && port.parse::<u16>().is_ok_and(|port| port > 0)
        }
        None => false,
    }
}

/// Returns whether `text` has the form `ssh://[USER@]HOST[:PORT]`. The user may be a domain's, as `me@corp.example` or `CORP\me`.
pub fn is_ssh(text: &str) -> bool {
    let Some(rest) = text.strip_prefix("ssh://") else {
        return false;
    };
    let (user, host) = rest.rsplit_once('@').unwrap_or(("user", rest));
    let is_plain = |text: &str| {
        let fits = |letter: char| letter.is_alphanumeric() || "-_.:[]%+".contains(letter);
        !text.is_empty() && !text.starts_with('-') && text.chars().all(fits)
    };
    user.split(crate::ssh::DOMAIN_SEPARATORS).all(is_plain) && is_plain(host)
}

/// Returns the ssh URL that `text` abbreviates, if it has the form `USER@HOST[:PORT]`.
pub fn login_url(text: &str) -> Option<String> {
    Some(format!("ssh://{text}")).filter(|url| text.contains('@') && is_ssh(url))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(command: &str, options: &str) -> Shell {
        Shell {
            words: command.split(' ').map(String::from).collect(),
            instance: 1,
            idle_seconds: 1,
            options: options.to_owned(),
        }
    }

    #[test]
    fn time_limits_are_read_as_slurm_does() {
        let limit = |command: &str| shell(command, "").time_limit().map(|limit| limit.as_secs());
        for (request, seconds) in [
            ("-t5", 300),
            ("-t 5:30", 330),
            ("--time=4:00:00 --time-min=9", 14_400),
            ("-t1 --time 2-1", 176_400),
            ("--time=1-0:01:01", 86_461),
        ] {
            assert_eq!(limit(&format!("srun {request} sh")), Some(seconds), "{request}");
        }
        for command in [
            "srun -t0",
            "srun -t UNLIMITED",
            "srun -t1:2:3:4",
            "srun --jobid=7 -t5",
            "ssh -t 5",
        ] {
            assert_eq!(limit(command), None, "{command}");
        }
    }

    #[test]
    fn cpus_are_declared_by_options_or_by_srun() {
        let cpus = |command: &str, options: &str| shell(command, options).declared_cpus();
        for request in ["-c8", "-c 8", "--cpus-per-task=8", "-c2 --cpus-per-task 8"] {
            assert_eq!(cpus(&format!("srun {request} sh"), ""), Some(8), "{request}");
        }
        assert_eq!(cpus("srun -c8 sh", "priority=normal,cpus=4"), Some(4));
        assert_eq!(cpus("afield node pod --cpus=6", ""), Some(6));
        assert_eq!(cpus("sh -c 8", ""), None);
    }

    #[test]
    fn urls_of_ssh_have_a_host() {
        for text in [
            "ssh://host",
            "ssh://me@host:22",
            "ssh://me@[::1]:2222",
            "ssh://a.b-c_d",
            "ssh://me@corp.example@host:22",
            r"ssh://CORP\me@host",
        ] {
            assert!(is_ssh(text), "{text}");
        }
        for text in [
            "host",
            "ssh://",
            "ssh://-oProxyCommand=x",
            "ssh://me@",
            "ssh://a b",
            "ssh://@h",
            "ssh://h/path",
            "ssh://-x@h",
            "ssh://me@@h",
            r"ssh://me\@h",
            r"ssh://a\b",
        ] {
            assert!(!is_ssh(text), "{text}");
        }
    }

    #[test]
    fn addresses_have_a_port() {
        for text in ["127.0.0.1:7070", "[::1]:7070", "host.example:1"] {
            assert!(is_address(text), "{text}");
        }
        for text in [
            "",
            "host",
            "host:",
            ":70",
            "host:0",
            "host:99999",
            "a b:1",
            "ssh://a:1",
        ] {
            assert!(!is_address(text), "{text}");
        }
    }
}
