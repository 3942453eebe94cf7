//! Tests that drive the file service with encoded requests on a temporary directory.

mod attributes;
mod changes;
mod coherence;
mod data;
mod dates;
mod deferred;
mod directories;
mod exhaustion;
mod full_disk;
mod hostile;
mod inode_table;
mod late_changes;
mod locks;
mod long_names;
mod loose_objects;
mod names;

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use afield_abi::fuse::{
    CreateRequest, EntryReply, ForgetRequest, GetAttributesRequest, Opcode, OpenReply, OpenRequest,
    ROOT_INODE, ReadRequest, ReleaseRequest, ReplyHeader, RequestHeader, WriteReply, WriteRequest,
};
use afield_link::post_op::{self, PostOpAttributes};
use afield_linux::{Errno, Pid};
use zerocopy::{FromBytes, Immutable, IntoBytes};

use super::{Arc, Chain, Coherence, FileService, Options, Outcome, Tree};

/// A temporary directory that is deleted on drop.
#[derive(Debug)]
pub struct Directory(pub PathBuf);

impl Directory {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap().keep())
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        // Tests may have made directories that an ordinary user cannot even list.
        for entry in std::fs::read_dir(&self.0).into_iter().flatten().flatten() {
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                let _ = std::fs::set_permissions(entry.path(), Permissions::from_mode(0o700));
            }
        }
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

/// A test client that plays the role of a node's kernel.
#[derive(Debug)]
pub struct Client {
    pub service: FileService,
    pub home: Directory,
    pub uid: u32,
    pub gid: u32,
}

/// Returns `name` as NUL-terminated bytes.
pub fn z(name: &str) -> Vec<u8> {
    let mut bytes = name.as_bytes().to_vec();
    bytes.push(0);
    bytes
}

/// Encodes a FUSE request.
pub fn encode(opcode: u32, inode: u64, ids: (u32, u32), parts: &[&[u8]]) -> Vec<u8> {
    let body: usize = parts.iter().map(|part| part.len()).sum();
    let header = RequestHeader {
        length: (size_of::<RequestHeader>() + body) as u32,
        opcode,
        unique: 77,
        inode,
        uid: ids.0,
        gid: ids.1,
        pid: Pid::current(),
        extension_length: 0,
        padding: 0,
    };
    let mut bytes = header.as_bytes().to_vec();
    for part in parts {
        bytes.extend_from_slice(part);
    }
    bytes
}

/// Decodes the record at the start of a reply body.
pub fn record<T: FromBytes>(body: &[u8]) -> T {
    T::read_from_prefix(body).expect("a whole record").0
}

/// Creates a service without layers that caches `budget` descriptors.
fn service(root: &std::path::Path, budget: usize, coherence: Option<&Arc<Coherence>>) -> FileService {
    let tree = Tree::new(root, budget, Chain::default()).unwrap();
    FileService::with_tree(tree, coherence, Options::default())
}

impl Client {
    pub fn new() -> Self {
        Self::with_budget(10_000)
    }

    pub fn with_budget(budget: usize) -> Self {
        let home = Directory::new();
        Self {
            service: service(&home.0, budget, None),
            home,
            uid: rustix::process::geteuid().as_raw(),
            gid: rustix::process::getegid().as_raw(),
        }
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.home.0.join(name)
    }

    /// Sends a request and returns the outcome and the validated reply.
    pub fn send(&self, opcode: Opcode, inode: u64, parts: &[&[u8]]) -> (Outcome, Result<Vec<u8>, Errno>) {
        let (outcome, reply, _) = self.change(opcode, inode, parts);
        (outcome, reply)
    }

    /// Sends a request and returns the outcome, the validated reply and the post-operation attributes.
    pub fn change(
        &self,
        opcode: Opcode,
        inode: u64,
        parts: &[&[u8]],
    ) -> (Outcome, Result<Vec<u8>, Errno>, Vec<PostOpAttributes>) {
        let request = encode(opcode as u32, inode, (self.uid, self.gid), parts);
        let mut bytes = b"before".to_vec();
        let outcome = self.service.handle(&request, &mut bytes);
        assert_eq!(&bytes[..6], b"before");
        let bytes = bytes.split_off(6);
        if !matches!(outcome, Outcome::Reply | Outcome::Flush { .. }) {
            assert_eq!(bytes, b"");
            return (outcome, Ok(bytes), Vec::new());
        }
        let header: ReplyHeader = record(&bytes);
        let (reply, after) = bytes.split_at(header.length as usize);
        assert_eq!(header.unique, 77);
        let after = post_op::decode(after).unwrap().inodes;
        let body = reply[size_of::<ReplyHeader>()..].to_vec();
        if header.error == 0 {
            return (outcome, Ok(body), after);
        }
        assert!(header.error < 0 && body.is_empty() && after.is_empty());
        (outcome, Err(Errno::from_raw(-header.error)), after)
    }

    pub fn call(&self, opcode: Opcode, inode: u64, parts: &[&[u8]]) -> Result<Vec<u8>, Errno> {
        self.send(opcode, inode, parts).1
    }

    pub fn ask<T: FromBytes>(&self, opcode: Opcode, inode: u64, parts: &[&[u8]]) -> Result<T, Errno> {
        self.call(opcode, inode, parts).map(|body| record(&body))
    }

    pub fn lookup(&self, parent: u64, name: &str) -> Result<EntryReply, Errno> {
        self.ask(Opcode::Lookup, parent, &[&z(name)])
    }

    /// Looks up `name` in the root directory and returns its inode ID.
    pub fn inode(&self, name: &str) -> u64 {
        self.lookup(ROOT_INODE, name).unwrap().inode
    }

    pub fn forget(&self, inode: u64, lookups: u64) {
        let record = ForgetRequest { lookups };
        let (outcome, _) = self.send(Opcode::Forget, inode, &[record.as_bytes()]);
        assert!(matches!(outcome, Outcome::NoReply));
    }

    pub fn attributes(&self, inode: u64) -> Result<afield_abi::fuse::Attributes, Errno> {
        let reply: Result<afield_abi::fuse::AttributesReply, Errno> = self.ask(
            Opcode::GetAttributes,
            inode,
            &[GetAttributesRequest::default().as_bytes()],
        );
        reply.map(|reply| reply.attributes)
    }

    pub fn open(&self, inode: u64, flags: i32) -> Result<OpenReply, Errno> {
        let record = OpenRequest {
            flags: flags as u32,
            open_flags: 0,
        };
        self.ask(Opcode::Open, inode, &[record.as_bytes()])
    }

    pub fn open_directory(&self, inode: u64) -> Result<OpenReply, Errno> {
        self.ask(Opcode::OpenDirectory, inode, &[OpenRequest::default().as_bytes()])
    }

    pub fn create(
        &self,
        parent: u64,
        name: &str,
        mode: u32,
        umask: u32,
    ) -> Result<(EntryReply, OpenReply), Errno> {
        let record = CreateRequest {
            flags: (libc::O_RDWR | libc::O_CREAT) as u32,
            mode: libc::S_IFREG | mode,
            umask,
            open_flags: 0,
        };
        let body = self.call(Opcode::Create, parent, &[record.as_bytes(), &z(name)])?;
        let open = super::tests::record(&body[size_of::<EntryReply>()..]);
        Ok((super::tests::record(&body), open))
    }

    pub fn release(&self, inode: u64, handle: u64) {
        let record = ReleaseRequest {
            handle,
            ..Default::default()
        };
        self.call(Opcode::Release, inode, &[record.as_bytes()]).unwrap();
    }

    pub fn read(&self, inode: u64, handle: u64, offset: u64, size: u32) -> Result<Vec<u8>, Errno> {
        let record = ReadRequest {
            handle,
            offset,
            size,
            ..Default::default()
        };
        self.call(Opcode::Read, inode, &[record.as_bytes()])
    }

    pub fn write(&self, inode: u64, handle: u64, offset: u64, data: &[u8], flags: i32) -> Result<u32, Errno> {
        let record = WriteRequest {
            handle,
            offset,
            size: data.len() as u32,
            flags: flags as u32,
            ..Default::default()
        };
        let reply: WriteReply = self.ask(Opcode::Write, inode, &[record.as_bytes(), data])?;
        Ok(reply.size)
    }

    pub fn with<T: IntoBytes + Immutable>(
        &self,
        opcode: Opcode,
        inode: u64,
        record: &T,
    ) -> Result<Vec<u8>, Errno> {
        self.call(opcode, inode, &[record.as_bytes()])
    }
}
