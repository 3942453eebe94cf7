//! A minimal FUSE server with which `afield doctor` probes kernel support.

use std::ffi::CString;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::time::Duration;

use afield_abi::fuse::{
    Attributes, AttributesReply, InitReply, Opcode, READ_BUFFER_BYTES_MIN, ROOT_INODE, ReplyHeader,
    RequestHeader, VERSION_MAJOR, VERSION_MINOR,
};
use rustix::mount::MountFlags;
use zerocopy::{FromBytes, IntoBytes};

use crate::sys::process::is_readable_within;

/// Mounts a FUSE file system at `target`, owned by the root user of this user namespace.
pub fn mount(device: &File, target: &str) -> io::Result<()> {
    let (device, flags) = (device.as_raw_fd(), MountFlags::NOSUID | MountFlags::NODEV);
    let data = format!("fd={device},rootmode=40000,user_id=0,group_id=0,allow_other");
    let data = CString::new(data)?;
    rustix::mount::mount("afield-doctor", target, "fuse", flags, &*data).map_err(Into::into)
}

/// Serves at most one FUSE request, waiting up to 100 ms for it. The root directory is reported as `size`
/// bytes long.
pub fn serve_once(device: &mut File, size: u64) -> io::Result<()> {
    if !is_readable_within(&*device, Duration::from_millis(100))? {
        return Ok(());
    }
    let mut buffer = vec![0; READ_BUFFER_BYTES_MIN + (1 << 16)];
    let length = device.read(&mut buffer)?;
    let (request, _) = RequestHeader::read_from_prefix(&buffer[..length])
        .map_err(|_| io::Error::from(io::ErrorKind::UnexpectedEof))?;
    let init = InitReply {
        major: VERSION_MAJOR,
        minor: VERSION_MINOR,
        max_readahead: 4096,
        max_write: 4096,
        ..InitReply::default()
    };
    let root = AttributesReply {
        attributes: Attributes {
            inode: ROOT_INODE,
            size,
            mode: libc::S_IFDIR | 0o755,
            links: 2,
            ..Attributes::default()
        },
        ..AttributesReply::default()
    };
    let (payload, error) = match Opcode::from_wire(request.opcode) {
        Some(Opcode::Init) => (init.as_bytes(), 0),
        Some(Opcode::GetAttributes) => (root.as_bytes(), 0),
        Some(Opcode::Forget | Opcode::BatchForget | Opcode::Interrupt | Opcode::Destroy) => return Ok(()),
        _ => (&[][..], -libc::ENOSYS),
    };
    let header = ReplyHeader {
        length: (size_of::<ReplyHeader>() + payload.len()) as u32,
        error,
        unique: request.unique,
    };
    device.write_all(&[header.as_bytes(), payload].concat())
}
