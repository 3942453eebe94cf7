//! The format of `/proc/PID/mountinfo`.

use std::collections::HashMap;

use crate::file_systems::{self, Property};

/// Path of the mount table. Polling it reports mount changes.
pub const MOUNTS: &str = "/proc/self/mountinfo";

/// The last path components of a table's mount points. The value is true if a mount with that name may block
/// indefinitely, as NFS or FUSE can.
pub type MountNames = HashMap<Box<[u8]>, bool>;

/// One line of `mountinfo`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mount<'a> {
    /// Mount ID, as reported by `statx`.
    pub id: u32,
    pub parent: u32,
    /// Major and minor device numbers.
    pub device: (u32, u32),
    /// Root of the mount within its file system.
    pub root: Vec<u8>,
    /// Path of the mount point.
    pub point: Vec<u8>,
    /// Per-mount options and superblock options, each comma-separated.
    pub options: [&'a str; 2],
    /// File system type.
    pub kind: &'a str,
    /// The mounted device or its equivalent.
    pub source: Vec<u8>,
}

impl<'a> Mount<'a> {
    fn parse(line: &'a [u8]) -> Option<Self> {
        // Fields: ID, parent, device, root, mount point, options, optional fields up to a hyphen, type,
        // source, superblock options.
        let mut fields = line.split(|byte| *byte == b' ');
        let mut text = || std::str::from_utf8(fields.next()?).ok();
        let (id, parent) = (text()?.parse().ok()?, text()?.parse().ok()?);
        let (major, minor) = text()?.split_once(':')?;
        let root = unescape(fields.next()?);
        let point = unescape(fields.next()?);
        let options = std::str::from_utf8(fields.next()?).ok()?;

        let mut rest = fields.skip_while(|field| *field != b"-").skip(1);
        let kind = rest.next()?.utf8_chunks().next()?.valid();
        let source = unescape(rest.next().unwrap_or_default());

        // The generic options precede those that contain paths, which need not be UTF-8.
        let all = rest
            .last()
            .and_then(|options| Some(options.utf8_chunks().next()?.valid()));
        Some(Self {
            id,
            parent,
            device: (major.parse().ok()?, minor.parse().ok()?),
            root,
            point,
            options: [options, all.unwrap_or_default()],
            kind,
            source,
        })
    }

    /// Returns true if both entries mount the same tree at the same place, ignoring options.
    pub fn is_same(&self, other: &Self) -> bool {
        (self.parent, self.device, &self.root, &self.point, self.kind)
            == (other.parent, other.device, &other.root, &other.point, other.kind)
    }

    /// Returns true if the file system is served by another machine or process, which may not respond.
    pub fn may_hang(&self) -> bool {
        self.has(Property::MayHang)
    }

    /// Returns whether the file system's type has `property`.
    pub fn has(&self, property: Property) -> bool {
        file_systems::name_has(self.kind, property)
    }

    /// Returns true if `point` is strictly below this mount's mount point.
    pub fn is_above(&self, point: &[u8]) -> bool {
        point
            .strip_prefix(&*self.point)
            .is_some_and(|rest| rest.first() == Some(&b'/'))
    }
}

/// Parses the contents of `mountinfo`.
pub fn parse(list: &[u8]) -> impl Iterator<Item = Mount<'_>> {
    list.split(|byte| *byte == b'\n').filter_map(Mount::parse)
}

/// Decodes the octal escapes in a `mountinfo` field.
fn unescape(field: &[u8]) -> Vec<u8> {
    let mut plain = Vec::with_capacity(field.len());
    let mut rest = field;
    while let Some((&byte, after)) = rest.split_first() {
        let escape = after
            .get(..3)
            .filter(|digits| byte == b'\\' && digits.iter().all(|digit| (b'0'..=b'7').contains(digit)));
        match escape {
            Some(digits) => {
                plain.push(digits.iter().fold(0u8, |value, digit| {
                    value.wrapping_mul(8).wrapping_add(digit - b'0')
                }));
                rest = &after[3..];
            }
            None => {
                plain.push(byte);
                rest = after;
            }
        }
    }
    plain
}
