//! Lists of machines: ranges such as `lab[01-20]`, and the files of `afield node add --from`.

use afield_proto::place::is_ssh;
use afield_text::printable;
use thiserror::Error;

/// Maximum number of machines in one list.
const HOSTS_MAX: usize = 1024;

#[derive(Debug, Error, PartialEq, Eq)]
pub enum HostsError {
    #[error("`{0}` has a range that runs backwards: write the lower number first")]
    Backwards(String),
    #[error("`{0}` stands for more than {HOSTS_MAX} machines: split it")]
    TooMany(String),
    #[error("`{0}` and `{1}` stand for different numbers of machines: give both a range of the same length")]
    Unequal(String, String),
    #[error("`{0}` is not a host: write [USER@]HOST[:PORT], or a name and an address")]
    Host(String),
    #[error("line {0}: expected [USER@]HOST[:PORT], or a name and an address")]
    Words(usize),
    #[error("line {0}: {1}")]
    Line(usize, Box<HostsError>),
}

own!(HostsError);

/// A machine to add.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Host {
    pub name: String,
    pub address: String,
}

/// Splits a list at the commas outside brackets.
pub fn split(list: &str) -> impl Iterator<Item = &str> {
    let mut is_in_brackets = false;
    list.split(move |letter| {
        is_in_brackets = letter == '[' || is_in_brackets && letter != ']';
        letter == ',' && !is_in_brackets
    })
}

/// Expands a list such as `big,lab[1-2]`.
pub fn expand_list(list: &str) -> Result<Vec<String>, HostsError> {
    let mut names = Vec::new();
    for pattern in split(list).filter(|pattern| !pattern.is_empty()) {
        names.extend(expand(pattern)?);
        if names.len() > HOSTS_MAX {
            return Err(HostsError::TooMany(printable(list)));
        }
    }
    Ok(names)
}

/// Returns whether `text` is a single name with a range.
pub fn is_range(text: &str) -> bool {
    next_range(text).is_some() && split(text).count() == 1
}

/// Expands each `[…]` that holds numbers and ranges, as Slurm and pdsh do: `n[1,08-10]` is `n1 n08 n09 n10`.
pub fn expand(pattern: &str) -> Result<Vec<String>, HostsError> {
    let (mut names, mut rest) = (vec![String::new()], pattern);
    while let Some((before, inside, after)) = next_range(rest) {
        let mut numbers = Vec::new();
        for (first, last, width) in inside {
            if last < first {
                return Err(HostsError::Backwards(printable(pattern)));
            }
            let range = (first..=last).take(HOSTS_MAX + 1);
            numbers.extend(range.map(|number| format!("{before}{number:0width$}")));
            if names.len() * numbers.len() > HOSTS_MAX {
                return Err(HostsError::TooMany(printable(pattern)));
            }
        }

        names = product(&names, &numbers).collect();
        rest = after;
    }
    Ok(names.into_iter().map(|name| name + rest).collect())
}

/// Returns each of `starts` with each of `ends` appended.
pub(super) fn product(starts: &[String], ends: &[String]) -> impl Iterator<Item = String> {
    let extended = move |start| ends.iter().map(move |end| format!("{start}{end}"));
    starts.iter().flat_map(extended)
}

/// The first and last number of a range, and the number of digits to pad to.
type Range = (u32, u32, usize);

/// Splits `text` at its first brackets with ranges. Other brackets, as around an IPv6 address, are plain text.
fn next_range(text: &str) -> Option<(&str, Vec<Range>, &str)> {
    let range = |item: &str| {
        let (first, last) = item.split_once('-').unwrap_or((item, item));
        Some((first.parse().ok()?, last.parse().ok()?, first.len().min(16)))
    };
    text.match_indices('[').find_map(|(start, _)| {
        let (inside, after) = text[start + 1..].split_once(']')?;
        Some((
            &text[..start],
            inside.split(',').map(range).collect::<Option<_>>()?,
            after,
        ))
    })
}

/// Returns the machines that `[ssh://][USER@]HOST[:PORT]` stands for. Each is named after its host, without the
/// domain.
pub fn by_ssh(pattern: &str) -> Result<Vec<Host>, HostsError> {
    let host = |login: String| {
        let login = login.strip_prefix("ssh://").unwrap_or(&login);
        let address = format!("ssh://{login}");
        let host = login.rsplit('@').next().and_then(|host| host.split(':').next());
        let host = host
            .filter(|host| is_ssh(&address) && !host.starts_with('['))
            .ok_or_else(|| HostsError::Host(printable(login)))?;

        let is_numeric = host.parse::<std::net::Ipv4Addr>().is_ok();
        let name = host
            .split('.')
            .next()
            .filter(|_| !is_numeric)
            .unwrap_or(host)
            .to_owned();
        Ok(Host { name, address })
    };
    expand(pattern)?.into_iter().map(host).collect()
}

/// Pairs each of `names` with the corresponding one of `addresses`.
pub fn paired(names: &str, addresses: &str) -> Result<Vec<Host>, HostsError> {
    let (each_name, each_address) = (expand(names)?, expand(addresses)?);
    if each_name.len() != each_address.len() {
        return Err(HostsError::Unequal(printable(names), printable(addresses)));
    }
    let pairs = each_name.into_iter().zip(each_address);
    Ok(pairs.map(|(name, address)| Host { name, address }).collect())
}

/// Returns the command for each of `names`. Only words that repeat the first range of `names` are expanded, because
/// brackets also occur in scripts.
pub fn commands(names: &str, command: &[String]) -> Result<Vec<(String, Vec<String>)>, HostsError> {
    let range = next_range(names).map(|(before, _, after)| &names[before.len()..names.len() - after.len()]);
    let mut commands: Vec<_> = expand(names)?
        .into_iter()
        .map(|name| (name, Vec::new()))
        .collect();
    for word in command {
        let words = match range.is_some_and(|range| word.contains(range)) {
            true => paired(names, word)?
                .into_iter()
                .map(|host| host.address)
                .collect(),
            false => vec![word.clone(); commands.len()],
        };
        for ((_, command), word) in commands.iter_mut().zip(words) {
            command.push(word);
        }
    }
    Ok(commands)
}

/// Parses a file with a host, or a name and an address, on each line. `#` begins a comment.
pub fn parse(text: &str) -> Result<Vec<Host>, HostsError> {
    let mut hosts = Vec::new();
    for (number, line) in (1..).zip(text.lines()) {
        let words: Vec<_> = line
            .split('#')
            .next()
            .unwrap_or_default()
            .split_whitespace()
            .collect();
        let more = match words[..] {
            [] => continue,
            [host] => by_ssh(host),
            [names, addresses] => paired(names, addresses),
            _ => return Err(HostsError::Words(number)),
        };

        hosts.extend(more.map_err(|error| HostsError::Line(number, Box::new(error)))?);
        if hosts.len() > HOSTS_MAX {
            return Err(HostsError::TooMany(format!("--from, up to line {number},")));
        }
    }
    Ok(hosts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_expanded() {
        for (pattern, expected) in [
            ("box", "box"),
            ("n[1,08-10]", "n1 n08 n09 n10"),
            ("r[1-2]n[9-10].lab", "r1n9.lab r1n10.lab r2n9.lab r2n10.lab"),
            ("ssh://[::1]:2[1-2]", "ssh://[::1]:21 ssh://[::1]:22"),
            ("a[]b[x][1", "a[]b[x][1"),
        ] {
            assert_eq!(expand(pattern).unwrap().join(" "), expected);
        }

        assert!(matches!(expand("n[2-1]"), Err(HostsError::Backwards(_))));
        for pattern in ["n[0-4294967295]", "[1-99][1-99]"] {
            assert!(matches!(expand(pattern), Err(HostsError::TooMany(_))));
        }
    }

    #[test]
    fn only_the_range_of_the_names_is_expanded_in_a_command() {
        let command = ["sh", "-c", "${a[0]}", "pod-[1-2]"].map(str::to_owned);
        let commands = commands("n[1-2]", &command).unwrap();
        assert_eq!(commands[1].0, "n2");
        assert_eq!(commands[1].1, ["sh", "-c", "${a[0]}", "pod-2"]);
    }

    #[test]
    fn a_file_lists_hosts_or_names_with_addresses() {
        let text = "# the lab\r\n\nme@a[1-2].example.org:22 # two\r\n10.0.0.7\nb[1-2] ssh://10.0.0.[8-9]\n";
        let hosts = parse(text).unwrap().into_iter();
        assert_eq!(
            hosts
                .map(|host| format!("{}={}", host.name, host.address))
                .collect::<Vec<_>>(),
            [
                "a1=ssh://me@a1.example.org:22",
                "a2=ssh://me@a2.example.org:22",
                "10.0.0.7=ssh://10.0.0.7",
                "b1=ssh://10.0.0.8",
                "b2=ssh://10.0.0.9",
            ]
        );

        for wrong in ["a b c", "-oProxyCommand=x", "n[1-3] ssh://h", "[::1]"] {
            let error = parse(&format!("\n{wrong}")).unwrap_err().to_string();
            assert!(error.starts_with("line 2: "), "{error}");
        }
        afield_fuzz::run(&[text.as_bytes().to_vec()], |_, bytes| {
            assert!(parse(&afield_text::file::decode(bytes)).map_or(0, |hosts| hosts.len()) <= HOSTS_MAX);
        });
    }
}
