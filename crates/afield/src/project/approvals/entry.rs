//! The lines `HASH OWNER PATH` of the list of approvals, as `docs/internals/formats.md` describes them.

use std::ffi::OsString;
use std::fmt;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::PathBuf;

use super::owner::{Identity, Owner};
use crate::project::NAME;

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

/// Returns the entries in `text`, and its other lines, which may be a later release's. A line without an owner gets `unnamed`.
pub fn parse(text: &str, unnamed: Owner) -> (Vec<Entry>, Vec<String>) {
    let (mut entries, mut unknown) = (Vec::new(), Vec::new());
    for line in text.lines() {
        match parse_line(line, unnamed) {
            Some(entry) => entries.push(entry),
            None => unknown.push(line.to_owned()),
        }
    }
    (entries, unknown)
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
            let parsed = parse(&entry.to_string(), Owner::BornBy(0));
            assert_eq!(parsed, (vec![entry], Vec::new()), "seed {seed}");
        }
    }

    #[test]
    fn rewriting_changes_no_meaning() {
        let text = b"ab /a\\xff/afield.toml\ncd repository:1:2:0 /b c/afield.toml\nef later:1 /afield.toml\n";
        afield_fuzz::run(&[text.to_vec()], |_, bytes| {
            let text = String::from_utf8_lossy(bytes);
            let (entries, unknown) = parse(&text, Owner::BornBy(1));
            assert_eq!(entries.len() + unknown.len(), text.lines().count());

            let written = String::from_iter(entries.iter().map(|entry| format!("{entry}\n")));
            assert_eq!(parse(&written, Owner::BornBy(2)).0, entries);
        });
    }
}
