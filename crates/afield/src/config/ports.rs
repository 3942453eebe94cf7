//! A contained job's ports, as options and `afield.toml` spell them.

use std::fmt;
use std::num::NonZeroU16;
use std::str::FromStr;

use afield_link::ports::PortPair;
use serde::de::{self, Deserialize, Deserializer, Unexpected, Visitor};

const PORT: &str = "a port from 1 to 65535, or two as in \"HOME:JOB\"";

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected {PORT}")]
pub struct InvalidPort;

/// `PORT` or `HOME:JOB`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Port(pub PortPair);

impl FromStr for Port {
    type Err = InvalidPort;

    fn from_str(text: &str) -> Result<Self, InvalidPort> {
        let number = |text: &str| text.parse().map(NonZeroU16::get).map_err(|_| InvalidPort);
        let (home, job) = text.split_once(':').unwrap_or((text, text));
        Ok(Self(PortPair {
            home: number(home)?,
            job: number(job)?,
        }))
    }
}

/// A value of `--publish`, or an entry of `publish`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Publish {
    /// Every server of the running job.
    Auto,
    Port(PortPair),
}

impl Publish {
    /// Lists the entries that are ports.
    pub fn ports(entries: &[Self]) -> Vec<PortPair> {
        let port = |entry: &Self| match entry {
            Self::Auto => None,
            Self::Port(pair) => Some(*pair),
        };
        entries.iter().filter_map(port).collect()
    }
}

impl FromStr for Publish {
    type Err = InvalidPort;

    fn from_str(text: &str) -> Result<Self, InvalidPort> {
        match text.eq_ignore_ascii_case("auto") {
            true => Ok(Self::Auto),
            false => text.parse().map(|Port(pair)| Self::Port(pair)),
        }
    }
}

impl fmt::Display for Publish {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Auto => formatter.write_str("auto"),
            Self::Port(pair) => pair.fmt(formatter),
        }
    }
}

/// Ports that cannot be used together.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Conflict {
    #[error("port {0} would be forwarded both to the job and back to this machine")]
    Circle(u16),
    #[error("home's port {0} cannot lead to two ports of the job")]
    Published(u16),
    #[error("the job's port {0} cannot lead to two ports at home")]
    AtHome(u16),
}

/// Checks the ports that lead to a job, and those that lead from it to home.
pub fn check(published: &[PortPair], at_home: &[PortPair]) -> Result<(), Conflict> {
    for one in published {
        if let Some(other) = at_home.iter().find(|other| one.overlaps(**other)) {
            return Err(Conflict::Circle(if one.job == other.job {
                one.job
            } else {
                one.home
            }));
        }
        if published
            .iter()
            .any(|other| other.home == one.home && other != one)
        {
            return Err(Conflict::Published(one.home));
        }
    }

    let is_ambiguous = |one: &&PortPair| at_home.iter().any(|other| other.job == one.job && other != *one);
    at_home
        .iter()
        .find(is_ambiguous)
        .map_or(Ok(()), |one| Err(Conflict::AtHome(one.job)))
}

impl<'de> Deserialize<'de> for Publish {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(EntryVisitor(Self::from_str))
    }
}

impl<'de> Deserialize<'de> for Port {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(EntryVisitor(Self::from_str))
    }
}

/// Reads a number or a string with the parser of the option's values.
struct EntryVisitor<T>(fn(&str) -> Result<T, InvalidPort>);

impl<T> Visitor<'_> for EntryVisitor<T> {
    type Value = T;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(PORT)
    }

    fn visit_i64<E: de::Error>(self, number: i64) -> Result<T, E> {
        self.0(&number.to_string()).map_err(|_| E::invalid_value(Unexpected::Signed(number), &self))
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<T, E> {
        self.0(text).map_err(|_| E::invalid_value(Unexpected::Str(text), &self))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pairs(text: &str) -> Vec<PortPair> {
        Vec::from_iter(
            text.split_whitespace()
                .map(|word| word.parse::<Port>().unwrap().0),
        )
    }

    #[test]
    fn homes_port_comes_first() {
        let expected = [PortPair { home: 8080, job: 80 }, PortPair::same(22)];
        assert_eq!(pairs("8080:80 22"), expected);

        for text in ["", "0", "0:80", "80:", ":80", "65536", "1:2:3", "80/udp", "auto"] {
            assert_eq!(text.parse::<Port>(), Err(InvalidPort), "{text}");
        }
    }

    #[test]
    fn every_accepted_value_can_be_printed_and_read_again() {
        afield_fuzz::run(&["8080:80", "65535", "auto"].map(Vec::from), |_, bytes| {
            if let Ok(entry) = String::from_utf8_lossy(bytes).parse::<Publish>() {
                assert_eq!(entry.to_string().parse(), Ok(entry));
                assert!(
                    Publish::ports(&[entry])
                        .iter()
                        .all(|it| it.home > 0 && it.job > 0)
                );
            }
        });
    }

    #[test]
    fn each_port_leads_to_one_place() {
        for (published, at_home, expected) in [
            ("1 1 2:1", "3 3 3:4", Ok(())),
            ("1:2", "3:2", Err(Conflict::Circle(2))),
            ("1:2", "1:3", Err(Conflict::Circle(1))),
            ("1 1:2", "", Err(Conflict::Published(1))),
            ("", "1 2:1", Err(Conflict::AtHome(1))),
        ] {
            assert_eq!(check(&pairs(published), &pairs(at_home)), expected);
        }
    }
}
