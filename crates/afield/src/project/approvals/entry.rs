//! The lines `HASH OWNER PATH` and `options HASH TEXT` of the list of approvals, as `docs/internals/formats.md` describes them.

use std::ffi::OsString;
use std::fmt;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::PathBuf;

use super::Approvals;
use super::owner::{Identity, Owner};
use crate::project::NAME;

const OPTIONS: &str = "options ";

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    pub hash: String,
    pub owner: Owner,
    /// The directory of the file.
    pub root: PathBuf,
}

impl fmt::Display for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let owner = match self.owner {
            Owner::Repository {
                identity: Identity { inode, birth_ns },
                levels,
            } => format!("repository:{inode}:{birth_ns}:{levels}"),
            Owner::Directory(Identity { inode, birth_ns }) => format!("directory:{inode}:{birth_ns}"),
            Owner::BornBy(time) => format!("born-by:{time}"),
        };
        let path = self.root.join(NAME);
        write!(
            f,
            "{} {owner} {}",
            self.hash,
            path.as_os_str().as_bytes().escape_ascii()
        )
    }
}

impl fmt::Display for Approvals {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for entry in &self.entries {
            writeln!(f, "{entry}")?;
        }
        for (hash, text) in &self.options {
            writeln!(f, "{OPTIONS}{hash} {}", text.as_bytes().escape_ascii())?;
        }
        self.unknown.iter().try_for_each(|line| writeln!(f, "{line}"))
    }
}

impl Approvals {
    /// A line without an owner gets `unnamed`.
    pub(super) fn parse(text: &str, unnamed: Owner) -> Self {
        let mut list = Self::default();
        for line in text.lines() {
            if let Some((hash, options)) = parse_options(line) {
                list.options.insert(hash, options);
            } else if let Some(entry) = parse_line(line, unnamed) {
                list.entries.push(entry);
            } else {
                list.unknown.push(line.to_owned());
            }
        }
        list
    }
}

fn parse_options(line: &str) -> Option<(String, String)> {
    let (hash, text) = line.strip_prefix(OPTIONS)?.split_once(' ')?;
    let text = String::from_utf8(unescape(text.as_bytes())?).ok()?;
    let is_hash = hash.bytes().all(|digit| digit.is_ascii_hexdigit());
    is_hash.then(|| (hash.to_owned(), text))
}

fn parse_line(line: &str, unnamed: Owner) -> Option<Entry> {
    let (hash, rest) = line.split_once(' ')?;
    let (owner, path) = match rest.starts_with('/') {
        true => (unnamed, rest),
        false => rest
            .split_once(' ')
            .and_then(|(owner, path)| Some((parse_owner(owner)?, path)))?,
    };

    let path = PathBuf::from(OsString::from_vec(unescape(path.as_bytes())?));
    let root = path
        .parent()
        .filter(|root| root.is_absolute() && path.ends_with(NAME))?;
    Some(Entry {
        hash: hash.to_owned(),
        owner,
        root: root.into(),
    })
}

fn parse_owner(text: &str) -> Option<Owner> {
    let (kind, numbers) = text.split_once(':')?;
    let numbers = numbers.split(':').map(|number| number.parse().ok());
    match (kind, &numbers.collect::<Option<Vec<u64>>>()?[..]) {
        ("repository", &[inode, birth_ns, levels]) => Some(Owner::Repository {
            identity: Identity { inode, birth_ns },
            levels: levels.try_into().ok()?,
        }),
        ("directory", &[inode, birth_ns]) => Some(Owner::Directory(Identity { inode, birth_ns })),
        ("born-by", &[time]) => Some(Owner::BornBy(time)),
        _ => None,
    }
}

/// Reverses `escape_ascii`.
fn unescape(mut text: &[u8]) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    while let Some(&byte) = text.split_off_first() {
        bytes.push(match byte {
            b'\\' => match *text.split_off_first()? {
                b'x' => u8::from_str_radix(str::from_utf8(text.split_off(..2)?).ok()?, 16).ok()?,
                b't' => b'\t',
                b'r' => b'\r',
                b'n' => b'\n',
                quoted => quoted,
            },
            plain => plain,
        });
    }
    Some(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_path_is_read_back() {
        for seed in 0..200 {
            let mut random = afield_fuzz::Random::new(seed);
            let name = (0..random.below(12)).map(|_| *random.pick(b"ax2 \\\n\r\t'\"\x1b\xff:"));
            let root = OsString::from_vec(b"/p".iter().copied().chain(name).collect());
            let identity = Identity {
                inode: seed,
                birth_ns: u64::MAX - seed,
            };
            let owners = [
                Owner::Repository { identity, levels: 2 },
                Owner::Directory(identity),
                Owner::BornBy(seed),
            ];

            let entry = Entry {
                hash: "ab".to_owned(),
                owner: *random.pick(&owners),
                root: root.into(),
            };
            let list = Approvals {
                options: [("ab".to_owned(), entry.root.to_string_lossy().into())].into(),
                entries: vec![entry],
                unknown: Vec::new(),
            };
            assert_eq!(
                Approvals::parse(&list.to_string(), Owner::BornBy(0)),
                list,
                "seed {seed}"
            );
        }
    }

    #[test]
    fn rewriting_changes_no_meaning() {
        let text = b"ab /a\\xff/afield.toml\ncd repository:1:2:0 /b c/afield.toml\nef later:1 /afield.toml\n\
                     options cd own = [\\\".\\\"]\\n\n";
        afield_fuzz::run(&[text.to_vec()], |_, bytes| {
            let text = String::from_utf8_lossy(bytes);
            let list = Approvals::parse(&text, Owner::BornBy(1));
            let others = text.lines().filter(|line| parse_options(line).is_none());
            assert_eq!(list.entries.len() + list.unknown.len(), others.count());

            let again = Approvals::parse(&list.to_string(), Owner::BornBy(2));
            assert_eq!((again.entries, again.options), (list.entries, list.options));
        });
    }
}
