//! The one table of what each type of file system can do.
//!
//! A type that is not listed has no property. Each property that permits a shortcut is therefore safe to leave out.

use std::os::fd::AsFd;

use Property::*;

/// The magic numbers of the types that have code of their own.
pub const BTRFS: u32 = 0x9123_683e;
pub const FUSE: u32 = 0x6573_5546;
pub const NFS: u32 = 0x6969;
pub const NSFS: u32 = 0x6e73_6673;
pub const SELINUXFS: u32 = 0xf97c_ff8c;
pub const ZFS: u32 = 0x2fc1_2fc1;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Property {
    /// Only local system calls change it, and each raises an event.
    Local,
    /// Other machines can change it too, which shows in the attributes.
    Shared,
    /// Although it is shared, a file that has just been opened has current attributes, and a name has one spelling. Inode numbers
    /// are unique, and every change sets a ctime.
    Strict,
    /// Another machine or process serves it, and may not respond.
    MayHang,
    /// The size of a file is that of its contents.
    RealSizes,
    /// It generates contents on each read, so sizes mean nothing.
    Pseudo,
    /// A write through a new mapping sets the ctime, or is impossible. tmpfs does not set it, and what lies below overlayfs is unknown.
    MappedCtime,
    /// It never writes pages back, so only the first write through a mapping sets the mtime.
    NoWriteback,
    /// Its times are those of the timer tick, even if the kernel gives finer ones to other files.
    TickTimes,
    /// A write is unlikely to fail while `statfs` shows ample space and no quota applies.
    SafeWrites,
    /// A hard link within one mount and device succeeds, and only adds a name. On overlayfs it may copy the file up, and bcachefs
    /// has subvolumes that `statx` does not show.
    PlainLinks,
    /// It refuses a lease unless the server has delegated the file, so a refusal does not prove a writer.
    DelegatedLeases,
    /// `quotactl` never applies to it.
    NoQuotactl,
    /// It uses the kernel's common code for quotas, whose statistics are in `/proc/sys/fs/quota`.
    CommonQuotas,
    /// The statistics of its quotas are in `/proc/fs/xfs/xqm`.
    XfsQuotas,
    /// Its regular files need more than `read` and `write`.
    SpecialFiles,
}

/// A row of the table.
#[derive(Debug)]
pub struct FileSystemType {
    /// As `mountinfo` shows them. With [`MayHang`], each also stands for the names that begin with it, such as `nfs4` and `fuse.sshfs`.
    names: &'static [&'static str],
    /// As `statfs` reports it.
    magic: u32,
    /// One bit for each [`Property`].
    properties: u32,
}

#[rustfmt::skip]
static TYPES: &[FileSystemType] = &[
    row(&["ext2", "ext3", "ext4"], 0xef53,      &[Local, RealSizes, SafeWrites, PlainLinks, MappedCtime, CommonQuotas]),
    row(&["xfs"],                  0x5846_5342, &[Local, RealSizes, SafeWrites, PlainLinks, MappedCtime, XfsQuotas]),
    row(&["btrfs"],                BTRFS,       &[Local, RealSizes, SafeWrites, PlainLinks, MappedCtime, NoQuotactl]),
    row(&["f2fs"],                 0xf2f5_2010, &[Local, RealSizes, SafeWrites, PlainLinks, MappedCtime, CommonQuotas]),
    row(&["zfs"],                  ZFS,         &[Local, RealSizes, SafeWrites, PlainLinks, TickTimes]),
    row(&["tmpfs", "devtmpfs"],    0x0102_1994, &[Local, RealSizes, SafeWrites, PlainLinks, NoWriteback, CommonQuotas]),
    row(&["bcachefs"],             0xca45_1a4e, &[Local, RealSizes, SafeWrites, MappedCtime]),
    row(&["overlay"],              0x794c_7630, &[Local, RealSizes, SafeWrites, NoQuotactl]),
    row(&["squashfs"],             0x7371_7368, &[Local, RealSizes, MappedCtime]),
    row(&["erofs"],                0xe0f5_e1e2, &[Local, RealSizes, MappedCtime]),
    row(&["iso9660"],              0x9660,      &[Local, RealSizes, MappedCtime]),
    row(&["ramfs"],                0x8584_58f6, &[Local, RealSizes, NoWriteback]),
    row(&["ecryptfs"],             0xf15f,      &[Local, RealSizes]),

    row(&["nfs"],                  NFS,         &[MayHang, Shared, Strict, RealSizes, DelegatedLeases]),
    row(&["ceph"],                 0x00c3_6400, &[MayHang, Shared, Strict, RealSizes]),
    row(&["lustre"],               0x0bd0_0bd0, &[MayHang, Shared, Strict]),
    row(&["gpfs"],                 0x4750_4653, &[MayHang, Shared, Strict]),
    row(&["cifs"],                 0xff53_4d42, &[MayHang, Shared, RealSizes, DelegatedLeases]),
    row(&["smb"],                  0xfe53_4d42, &[MayHang, Shared, RealSizes, DelegatedLeases]),
    row(&["9p"],                   0x0102_1997, &[MayHang, Shared, RealSizes]),
    row(&["beegfs"],               0x1983_0326, &[MayHang, Shared]),
    row(&["fuse", "virtiofs"],     FUSE,        &[MayHang, Shared]),
    row(&["afs"],                  0x5346_414f, &[MayHang]),
    row(&["coda"],                 0x7375_7245, &[MayHang]),
    row(&["gfs"],                  0x0116_1970, &[MayHang]),
    row(&["ocfs"],                 0x7461_636f, &[MayHang]),
    row(&["orangefs"],             0x2003_0528, &[MayHang]),

    row(&["jfs"],                  0x3153_464a, &[RealSizes]),
    row(&["nilfs2"],               0x3434,      &[RealSizes]),
    row(&["vfat", "msdos"],        0x4d44,      &[RealSizes]),
    row(&["exfat"],                0x2011_bab0, &[RealSizes]),
    row(&["ntfs3"],                0x7366_746e, &[RealSizes]),
    row(&["udf"],                  0x1501_3346, &[RealSizes]),
    row(&["hugetlbfs"],            0x9584_58f6, &[RealSizes, NoWriteback]),

    row(&["proc"],                 0x9fa0,      &[Pseudo]),
    row(&["sysfs"],                0x6265_6572, &[Pseudo]),
    row(&["debugfs"],              0x6462_6720, &[Pseudo]),
    row(&["tracefs"],              0x7472_6163, &[Pseudo]),
    row(&["cgroup"],               0x0027_e0eb, &[Pseudo]),
    row(&["cgroup2"],              0x6367_7270, &[Pseudo]),
    row(&["securityfs"],           0x7363_6673, &[Pseudo]),
    row(&["selinuxfs"],            SELINUXFS,   &[Pseudo]),
    row(&["smackfs"],              0x4341_5d53, &[Pseudo]),
    row(&["bpf"],                  0xcafe_4a11, &[Pseudo]),
    row(&["pstore"],               0x6165_676c, &[Pseudo]),
    row(&["efivarfs"],             0xde5e_81e4, &[Pseudo]),
    row(&["configfs"],             0x6265_6570, &[Pseudo]),
    row(&["binfmt_misc"],          0x4249_4e4d, &[Pseudo]),
    row(&["devpts"],               0x1cd1,      &[Pseudo]),
    row(&["rpc_pipefs"],           0x6759_6969, &[Pseudo]),
    row(&["nsfs"],                 NSFS,        &[Pseudo]),
    row(&["resctrl"],              0x0765_5821, &[Pseudo]),
    row(&["autofs"],               0x0187,      &[Pseudo]),
    row(&["fusectl"],              0x6573_5543, &[Pseudo]),
    row(&["mqueue"],               0x1980_0202, &[Pseudo, SpecialFiles]),
    row(&["secretmem"],            0x5345_434d, &[SpecialFiles]),
];

static UNLISTED: FileSystemType = row(&[], 0, &[]);

const fn row(names: &'static [&'static str], magic: u32, mut listed: &[Property]) -> FileSystemType {
    let mut properties = 0;
    while let [first, rest @ ..] = listed {
        properties |= 1 << *first as u32;
        listed = rest;
    }
    FileSystemType {
        names,
        magic,
        properties,
    }
}

impl FileSystemType {
    /// Returns the type that `statfs` reports for `file`. QEMU's 9p reports that of its server's file system.
    pub fn of(file: impl AsFd) -> rustix::io::Result<&'static Self> {
        Ok(Self::with_magic(rustix::fs::fstatfs(file)?.f_type as u32))
    }

    pub fn with_magic(magic: u32) -> &'static Self {
        TYPES.iter().find(|row| row.magic == magic).unwrap_or(&UNLISTED)
    }

    pub fn has(&self, property: Property) -> bool {
        self.properties & 1 << property as u32 != 0
    }

    fn is_named(&self, name: &str) -> bool {
        let matches = |own: &&str| name == *own || self.has(MayHang) && name.starts_with(own);
        self.names.iter().any(matches)
    }
}

/// Returns whether the type that `mountinfo` calls `name` has `property`.
pub(crate) fn name_has(name: &str, property: Property) -> bool {
    TYPES.iter().any(|row| row.has(property) && row.is_named(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_row_hides_or_contradicts_another() {
        for row in TYPES {
            assert!(
                std::ptr::eq(FileSystemType::with_magic(row.magic), row),
                "{row:?}"
            );
            for pair in [
                [Local, Shared],
                [Local, MayHang],
                [RealSizes, Pseudo],
                [MappedCtime, NoWriteback],
            ] {
                assert!(!pair.iter().all(|property| row.has(*property)), "{row:?}");
            }
            for [property, needed] in [
                [Strict, Shared],
                [Shared, MayHang],
                [SafeWrites, Local],
                [PlainLinks, Local],
            ] {
                assert!(!row.has(property) || row.has(needed), "{row:?}");
            }
        }
    }

    #[test]
    fn types_are_found_by_file_and_by_name() {
        let proc = FileSystemType::of(std::fs::File::open("/proc").unwrap()).unwrap();
        assert!(proc.has(Pseudo) && !proc.has(Local));
        assert_eq!(FileSystemType::with_magic(1).properties, 0);

        assert!(name_has("ext4", Local) && !name_has("ext4", MayHang) && !name_has("ext4dev", Local));
        assert!(name_has("nfs4", MayHang) && name_has("fuse.sshfs", MayHang));
    }
}
