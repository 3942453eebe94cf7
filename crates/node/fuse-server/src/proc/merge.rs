//! Builds a guest's `stat`, `status` and `limits` files by merging the deputy's version at home with the
//! guest's on the node.

use afield_abi::usage::Usage;
use afield_guests::Guests;
use afield_linux::Pid;

/// A `/proc/PID` file that shows some fields of the deputy at home and some of the guest on the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Merged {
    /// `/proc/PID/stat`.
    Stat,
    /// `/proc/PID/status`.
    Status,
    /// `/proc/PID/limits`.
    Limits,
    /// `/proc/PID/io` of a guest that has migrated to this node.
    Io,
}

/// The fields of a guest's `/proc/PID/stat` that come from the node's kernel, numbered from 1. They cover
/// memory and CPU usage, signals, addresses and processors.
const NODE_FIELDS: [std::ops::RangeInclusive<usize>; 4] = [9..=15, 20..=21, 23..=37, 39..=51];

/// The fields of a guest's `/proc/PID/status` that come from the node's kernel rather than from home. Fields
/// that start with one of [`NODE_PREFIXES`] also come from the node.
const NODE_KEYS: [&str; 13] = [
    "FDSize",
    "HugetlbPages",
    "CoreDumping",
    "THP_enabled",
    "untag_mask",
    "Threads",
    "SigPnd",
    "ShdPnd",
    "SigBlk",
    "SigIgn",
    "SigCgt",
    "voluntary_ctxt_switches",
    "nonvoluntary_ctxt_switches",
];
const NODE_PREFIXES: [&str; 6] = ["Vm", "Rss", "Speculation", "Cpus_", "Mems_", "x86_"];

impl Merged {
    /// Recognizes the `/proc/PID` file names `stat`, `status`, `limits` and `io`.
    pub fn named(name: &[u8]) -> Option<Self> {
        match name {
            b"stat" => Some(Self::Stat),
            b"status" => Some(Self::Status),
            b"limits" => Some(Self::Limits),
            b"io" => Some(Self::Io),
            _ => None,
        }
    }

    /// Reads this `/proc/PID` file from the node's kernel, for the guest whose thread group leader is
    /// `leader`. Returns `None` if the guest has just exited.
    pub fn of_node(self, guests: &Guests, leader: Pid) -> Option<String> {
        let name = match self {
            Self::Stat => "stat",
            Self::Status => "status",
            Self::Limits => "limits",
            Self::Io => "io",
        };
        let text = afield_linux::proc::read(&format!("{leader}/{name}")).ok()?;
        match self {
            Self::Stat => add_usage(&text, &guests.earlier_usage(leader)),
            Self::Status | Self::Io => Some(match guests.earlier_statistics(leader) {
                Some(earlier) => earlier.add_to_text(&text),
                None => text,
            }),
            Self::Limits => Some(text),
        }
    }

    /// Merges the deputy's `/proc/PID` file (`home`) with the guest's (`node`).
    ///
    /// `own` is true if the guest is reading its own file. The guest is then shown as running, although it is
    /// blocked in that read.
    pub fn merge(self, own: bool, home: &[u8], node: &str) -> Option<Vec<u8>> {
        // The command name need not be UTF-8, so it is copied without being parsed.
        let (name, rest) = home.split_at(match self {
            Self::Stat => home.iter().rposition(|&byte| byte == b')')?,
            Self::Status => home.iter().position(|&byte| byte == b'\n')?,
            Self::Limits | Self::Io => 0,
        });

        let home = str::from_utf8(rest).ok()?;
        let merged = match self {
            Self::Stat => stat(home, node, own)?,
            Self::Status => status(home, node, own),
            Self::Limits => limits(home, node),
            Self::Io => node.into(),
        };
        Some([name, &merged].concat())
    }
}

/// The lines of a guest's `/proc/PID/limits` that show the deputy's values. They correspond to
/// [`afield_abi::syscalls::HOME_LIMITS`].
const HOME_LIMITS: [&str; 3] = ["Max file size", "Max processes", "Max nice priority"];

fn limits(home: &str, node: &str) -> Vec<u8> {
    let mut text = String::with_capacity(node.len());
    for line in node.lines() {
        let of_home = HOME_LIMITS
            .iter()
            .find(|name| line.starts_with(**name))
            .and_then(|name| home.lines().find(|line| line.starts_with(name)));
        text.push_str(of_home.unwrap_or(line));
        text.push('\n');
    }
    text.into_bytes()
}

/// Chooses the process state to show in a guest's `/proc/PID` files. `home` is the deputy's state, and `node`
/// is the guest's.
///
/// Returns `home` if the deputy is stopped or dead. Otherwise returns `running` if the guest is stopped on
/// the node or is reading its own file (`own`). In all other cases, returns `node`.
fn state<'a>(home: &'a str, node: &'a str, own: bool, running: &'a str) -> &'a str {
    match (home.as_bytes().first(), node.as_bytes().first()) {
        (Some(b'T' | b't' | b'Z' | b'X'), _) => home,
        (_, Some(b't' | b'T')) => running,
        _ if own => running,
        _ => node,
    }
}

/// Adds `usage` to the page faults and CPU times in the text of a `/proc/PID/stat` file.
fn add_usage(stat: &str, usage: &Usage) -> Option<String> {
    let (name, fields) = stat.rsplit_once(") ")?;
    let mut fields: Vec<String> = fields.split(' ').map(str::to_owned).collect();
    let [user, system] = usage.ticks();
    for (number, amount) in [
        (10, usage.faults.0),
        (12, usage.faults.1),
        (14, user),
        (15, system),
    ] {
        let field = fields.get_mut(number - 3)?;
        *field = amount.saturating_add(field.parse().ok()?).to_string();
    }
    Some(format!("{name}) {}", fields.join(" ")))
}

fn stat(home: &str, node: &str, own: bool) -> Option<Vec<u8>> {
    // The second field, the command name in parentheses, may contain any character.
    let (name, home) = home.rsplit_once(") ")?;
    let (_, node) = node.rsplit_once(") ")?;
    let node: Vec<&str> = node.split_whitespace().collect();
    let mut line = format!("{name})");
    for (index, of_home) in home.split_whitespace().enumerate() {
        let number = index + 3;
        let of_node = *node.get(index)?;
        let field = match number {
            3 => state(of_home, of_node, own, "R"),
            _ if NODE_FIELDS.iter().any(|fields| fields.contains(&number)) => of_node,
            _ => of_home,
        };
        line.push(' ');
        line.push_str(field);
    }
    line.push('\n');
    Some(line.into_bytes())
}

fn status(home: &str, node: &str, own: bool) -> Vec<u8> {
    let key_of = |line: &str| line.split(':').next().unwrap_or_default().to_owned();
    let is_nodes =
        |key: &str| NODE_KEYS.contains(&key) || NODE_PREFIXES.iter().any(|prefix| key.starts_with(prefix));
    let find = |key: &str| node.lines().find(|line| key_of(line) == key);

    let mut text = String::with_capacity(home.len() + 64);
    for line in home.lines() {
        let key = key_of(line);
        let shown = match find(&key) {
            Some(of_node) if is_nodes(&key) => of_node.to_owned(),
            Some(of_node) if key == "State" => {
                let value = |line: &str| {
                    line.split_once(":\t")
                        .map_or(String::new(), |(_, value)| value.to_owned())
                };
                let (of_home, of_node) = (value(line), value(of_node));
                format!("State:\t{}", state(&of_home, &of_node, own, "R (running)"))
            }
            _ => line.to_owned(),
        };
        text.push_str(&shown);
        text.push('\n');
    }
    text.into_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(pid: Pid, state: &str, from: u32) -> String {
        let numbers: Vec<String> = (4..=52).map(|field| (from + field).to_string()).collect();
        format!("{pid} (a) b) {state} {}\n", numbers.join(" "))
    }

    #[test]
    fn fields_come_from_the_authoritative_machine() {
        let merged = stat(
            &line(Pid::new(7), "S", 1000),
            &line(Pid::new(9), "R", 2000),
            false,
        )
        .unwrap();
        let merged = String::from_utf8(merged).unwrap();
        let fields: Vec<&str> = merged.split_whitespace().collect();
        assert_eq!(&fields[..4], ["7", "(a)", "b)", "R"]);
        let field = |number: usize| fields[number];
        // Parent, group and terminal come from home, CPU times from the node, and the start time from home.
        assert_eq!([field(4), field(5), field(7)], ["1004", "1005", "1007"]);
        assert_eq!([field(14), field(15), field(22)], ["2014", "2015", "1022"]);
        assert_eq!(field(23), "2023");
        assert_eq!(
            stat(
                &line(Pid::new(7), "T", 1000),
                &line(Pid::new(9), "t", 2000),
                false
            )
            .unwrap()[9],
            b'T'
        );
        assert_eq!(
            stat(
                &line(Pid::new(7), "S", 1000),
                &line(Pid::new(9), "t", 2000),
                false
            )
            .unwrap()[9],
            b'R'
        );
        assert_eq!(stat("7 nothing", "9 (a) S 1", true), None);
    }

    #[test]
    fn keys_come_from_the_authoritative_machine() {
        let home = "Name:\tsleep\nState:\tS (sleeping)\nPPid:\t12\nVmRSS:\t1 kB\nThreads:\t2\nSigBlk:\tff\n";
        let node =
            "Name:\tsleep\nState:\tt (tracing stop)\nPPid:\t1\nVmRSS:\t9 kB\nThreads:\t1\nSigBlk:\t00\n";
        let merged = "Name:\tsleep\nState:\tR (running)\nPPid:\t12\nVmRSS:\t9 kB\nThreads:\t1\nSigBlk:\t00\n";
        assert_eq!(status(home, node, false), merged.as_bytes());
    }
}
