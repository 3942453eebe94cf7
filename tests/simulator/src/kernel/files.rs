//! The calls on open files.

use std::rc::Rc;

use afield_abi::fuse::{
    AttributesReply, CopyRangeRequest, CreateRequest, EntryReply, FileLock, FileSystemReply, FlushRequest,
    LOCK_FLOCK, LockRequest, Opcode, OpenReply, OpenRequest, READ_LOCK_OWNER, ReadRequest, ReleaseRequest,
    SetAttributesRequest, WriteReply, WriteRequest, open_reply_flag, set_flag,
};
use afield_linux::Errno;
use zerocopy::IntoBytes;

use super::names::Intent;
use super::{Inode, Kernel, NEW_FILE, Queued, Result, Submitted, Thread, record};
use crate::oracle::{Change, Fact};
use crate::{page_bytes, pages, tags};

#[derive(Debug)]
pub struct File {
    pub inode: Rc<Inode>,
    pub(super) handle: u64,
    flags: i32,
    pub(super) open_flags: u32,
}

impl File {
    fn is_direct(&self) -> bool {
        self.open_flags & open_reply_flag::DIRECT_IO != 0
    }

    fn require(&self, excluded_access: i32) -> Result<()> {
        if self.flags & libc::O_ACCMODE == excluded_access {
            Err(Errno::EBADF)
        } else {
            Ok(())
        }
    }
}

impl Kernel {
    pub async fn open(&self, thread: &Rc<Thread>, path: &str, flags: i32) -> Result<File> {
        if flags & libc::O_CREAT == 0 {
            return self
                .open_inode(thread, self.walk(thread, path).await?, flags)
                .await;
        }

        let (directory, name) = self.parent(thread, path).await?;
        let lock = directory.lock.exclusive().await;
        let intent = if flags & libc::O_EXCL == 0 {
            Intent::Locked
        } else {
            Intent::Exclusive
        };
        match self.look_up(thread, &directory, name, intent).await? {
            None => self.create(thread, &directory, name, flags).await,
            Some(_) if intent == Intent::Exclusive => Err(Errno::EEXIST),
            Some(inode) => {
                drop(lock);
                self.open_inode(thread, inode, flags & !libc::O_CREAT).await
            }
        }
    }

    async fn create(
        &self,
        thread: &Rc<Thread>,
        directory: &Rc<Inode>,
        name: &str,
        flags: i32,
    ) -> Result<File> {
        self.begin_change(thread, &[directory]);
        let request = CreateRequest {
            flags: flags as u32,
            mode: libc::S_IFREG | 0o600,
            ..CreateRequest::default()
        };
        let request = Submitted {
            changes: vec![
                (directory.number, Change::Entry(name.to_owned(), Some(NEW_FILE))),
                (NEW_FILE, Change::Size(0)),
            ],
            ..self.prepare(
                Some(thread),
                Opcode::Create,
                directory,
                &[request.as_bytes(), name.as_bytes(), &[0]],
            )
        };
        let reply = self.submit(request).await?;

        let inode = self.instantiate(directory, name, &record(&reply)).await;
        Ok(self
            .finish_open(inode, &record(&reply[size_of::<EntryReply>()..]), flags)
            .await)
    }

    pub async fn open_inode(&self, thread: &Rc<Thread>, inode: Rc<Inode>, flags: i32) -> Result<File> {
        let opcode = match (inode.kind(), flags & libc::O_DIRECTORY) {
            (libc::S_IFREG, 0) => Opcode::Open,
            (libc::S_IFDIR, 1..) => Opcode::OpenDirectory,
            _ => return Err(Errno::EINVAL),
        };
        let _lock = match flags & libc::O_TRUNC {
            0 => None,
            _ => {
                self.begin_change(thread, &[&inode]);
                Some(inode.lock.exclusive().await)
            }
        };

        let request = OpenRequest {
            flags: flags as u32,
            open_flags: 0,
        };
        let request = Submitted {
            changes: Vec::from_iter((flags & libc::O_TRUNC != 0).then_some((inode.number, Change::Size(0)))),
            ..self.prepare(Some(thread), opcode, &inode, &[request.as_bytes()])
        };
        let reply = self.submit(request).await?;
        Ok(self.finish_open(inode, &record(&reply), flags).await)
    }

    async fn finish_open(&self, inode: Rc<Inode>, reply: &OpenReply, flags: i32) -> File {
        if flags & libc::O_TRUNC != 0 {
            self.bump(&inode);
            inode.set_size(0);
            inode.invalidate_attributes();
        }
        if flags & libc::O_TRUNC != 0 || reply.open_flags & open_reply_flag::KEEP_CACHE == 0 {
            self.drop_pages(&inode).await;
        }
        File {
            inode,
            handle: reply.handle,
            flags,
            open_flags: reply.open_flags,
        }
    }

    pub async fn close(&self, thread: &Rc<Thread>, file: File) -> Result<()> {
        self.write_back(&file.inode).await;

        if file.open_flags & open_reply_flag::NO_FLUSH != 0 {
            self.release(&file);
            return Ok(());
        }

        // A close is not interrupted.
        let was_killed = thread.is_killed.replace(false);
        let request = FlushRequest {
            handle: file.handle,
            lock_owner: thread.guest as u64,
            ..FlushRequest::default()
        };
        let result = self
            .ask(thread, Opcode::Flush, &file.inode, &[request.as_bytes()])
            .await;
        thread.is_killed.set(was_killed);
        self.release(&file);
        result.map(drop)
    }

    pub(super) fn release(&self, file: &File) {
        let opcode = if file.inode.kind() == libc::S_IFDIR {
            Opcode::ReleaseDirectory
        } else {
            Opcode::Release
        };
        let request = ReleaseRequest {
            handle: file.handle,
            flags: file.flags as u32,
            ..ReleaseRequest::default()
        };
        let request = self.prepare(None, opcode, &file.inode, &[request.as_bytes()]);
        self.queue.borrow_mut().push_back(Queued::Request(request));
    }

    async fn send_read(
        &self,
        thread: &Rc<Thread>,
        file: &File,
        start: usize,
        count: usize,
    ) -> Result<Vec<u32>> {
        let request = ReadRequest {
            handle: file.handle,
            offset: (start * page_bytes()) as u64,
            size: (count * page_bytes()) as u32,
            read_flags: if file.is_direct() { READ_LOCK_OWNER } else { 0 },
            flags: file.flags as u32,
            ..ReadRequest::default()
        };
        let data = self
            .ask(thread, Opcode::Read, &file.inode, &[request.as_bytes()])
            .await?;
        assert!(
            data.len() <= count * page_bytes(),
            "the kernel rejects this reply"
        );
        // The atime.
        file.inode.is_valid.set(false);
        Ok(tags(&data))
    }

    pub async fn read(
        &self,
        thread: &Rc<Thread>,
        file: &File,
        start: usize,
        count: usize,
    ) -> Result<Vec<u32>> {
        file.require(libc::O_WRONLY)?;
        let begun = self.event.get();
        let data = match file.is_direct() {
            true => self.send_read(thread, file, start, count).await?,
            false => self.read_cached(thread, file, start, count).await?,
        };

        let (inode, end) = (&file.inode, start + data.len());
        // A documented difference: the kernel has ignored a short read, and shows zeros beyond the end.
        let zeros = data
            .iter()
            .rev()
            .take_while(|tag| **tag == 0 && inode.missed_end.get())
            .count();
        let min = if data.len() == zeros { 0 } else { end - zeros };
        self.see(thread, inode, Fact::Size(min, usize::MAX));
        // A documented difference: the kernel has dropped the size in a reply, because the file has changed elsewhere.
        let may_end_early = !file.is_direct() && inode.has_appends.get() && self.dropped_size.get() > begun;
        if data.len() < count && !may_end_early {
            self.see(thread, inode, Fact::Size(0, end));
        }
        (start..)
            .zip(&data)
            .for_each(|(index, tag)| self.see(thread, inode, Fact::Page(index, *tag)));
        Ok(data)
    }

    async fn read_cached(
        &self,
        thread: &Rc<Thread>,
        file: &File,
        start: usize,
        count: usize,
    ) -> Result<Vec<u32>> {
        let inode = &file.inode;
        if !inode.is_size_valid.get() {
            self.get_attributes(thread, inode, Some(file.handle)).await?;
        }

        let mut data = Vec::new();
        for index in (start..start + count).take_while(|index| *index < inode.size()) {
            let mut tag = inode.pages.borrow().get(&index).copied();
            if tag.is_none() {
                let _pages = inode.page_lock.exclusive().await;
                self.read_pages(thread, file, index, start + count + 2).await?;
                tag = inode.pages.borrow().get(&index).copied();
            }
            match tag.filter(|_| index < inode.size()) {
                Some(tag) => data.push(tag),
                None => break,
            }
        }
        Ok(data)
    }

    /// Fills the missing pages from `start` on, at most up to `end`.
    async fn read_pages(&self, thread: &Rc<Thread>, file: &File, start: usize, end: usize) -> Result<()> {
        let inode = &file.inode;
        let is_missing = |index: &usize| !inode.pages.borrow().contains_key(index);
        let count = (start..end.min(inode.size())).take_while(is_missing).count();
        if count == 0 {
            return Ok(());
        }

        let version = self.version.get();
        let mut data = self.send_read(thread, file, start, count).await?;
        // `fuse_read_update_size`.
        if data.len() < count && start + data.len() < inode.size() {
            if version < inode.version.get() {
                inode.missed_end.set(true);
            } else {
                self.bump(inode);
                inode.set_size(start + data.len());
            }
        }
        data.resize(count, 0);
        inode.pages.borrow_mut().extend((start..).zip(data));
        Ok(())
    }

    pub async fn write(
        &self,
        thread: &Rc<Thread>,
        file: &File,
        (start, count, tag): (usize, usize, u32),
    ) -> Result<()> {
        file.require(libc::O_RDONLY)?;
        let inode = &file.inode;
        let _lock = inode.lock.exclusive().await;
        self.begin_change(thread, &[inode]);
        let is_append = file.flags & libc::O_APPEND != 0;
        inode.has_appends.set(inode.has_appends.get() || is_append);
        let start = if is_append { inode.size() } else { start };

        // Linux unlocks whole pages before it sends them, so a concurrent read can bring the old data back if they are
        // evicted at that moment. No FUSE server can prevent that, and the model keeps them locked.
        let _pages = inode.page_lock.exclusive().await;
        let request = WriteRequest {
            handle: file.handle,
            offset: (start * page_bytes()) as u64,
            size: (count * page_bytes()) as u32,
            flags: file.flags as u32,
            ..WriteRequest::default()
        };
        let start_known = (!is_append).then_some(start);
        let request = Submitted {
            changes: vec![(
                inode.number,
                Change::Write {
                    start: start_known,
                    count,
                    tag,
                },
            )],
            ..self.prepare(
                Some(thread),
                Opcode::Write,
                inode,
                &[request.as_bytes(), &pages(tag, count)],
            )
        };
        let result = self.submit(request).await;

        let mut pages = inode.pages.borrow_mut();
        pages.retain(|index, _| !(start..start + count).contains(index));
        result?;
        pages.extend(
            (start..start + count)
                .filter(|_| !file.is_direct())
                .map(|index| (index, tag)),
        );
        // `fuse_write_update_attr`.
        self.bump(inode);
        inode.set_size(inode.size().max(start + count));
        inode.invalidate_attributes();
        Ok(())
    }

    /// `copy_file_range` for the first page.
    pub async fn copy(&self, thread: &Rc<Thread>, source: &File, target: &File) -> Result<()> {
        target.require(libc::O_RDONLY)?;
        let (inode, request) = (
            &target.inode,
            CopyRangeRequest {
                handle_in: source.handle,
                inode_out: target.inode.id,
                handle_out: target.handle,
                length: page_bytes() as u64,
                ..CopyRangeRequest::default()
            },
        );
        let lock = inode.lock.exclusive().await;
        match self
            .ask(thread, Opcode::CopyRange, &source.inode, &[request.as_bytes()])
            .await
        {
            Err(Errno::EXDEV) => drop(lock),
            Ok(reply) if record::<WriteReply>(&reply).size == 0 => return Ok(()),
            result => {
                result?;
                self.begin_change(thread, &[inode]);
                inode.pages.borrow_mut().remove(&0);
                self.bump(inode);
                inode.set_size(inode.size().max(1));
                inode.invalidate_attributes();
                return Ok(());
            }
        }

        // `splice_copy_file_range`.
        match self.read(thread, source, 0, 1).await?.first() {
            Some(tag) => self.write(thread, target, (0, 1, *tag)).await,
            None => Ok(()),
        }
    }

    async fn set_attributes(
        &self,
        thread: &Rc<Thread>,
        inode: &Rc<Inode>,
        request: SetAttributesRequest,
        change: Change,
    ) -> Result<()> {
        if inode.kind() != libc::S_IFREG {
            return Err(Errno::EINVAL);
        }
        let _lock = inode.lock.exclusive().await;
        self.begin_change(thread, &[inode]);
        let submitted = Submitted {
            changes: vec![(inode.number, change)],
            ..self.prepare(Some(thread), Opcode::SetAttributes, inode, &[request.as_bytes()])
        };

        let reply: AttributesReply = record(&self.submit(submitted).await?);
        self.change_attributes(inode, reply.attributes, reply.valid, 0)
            .await;
        Ok(())
    }

    pub async fn truncate(&self, thread: &Rc<Thread>, file: &File, size: usize) -> Result<()> {
        file.require(libc::O_RDONLY)?;
        let request = SetAttributesRequest {
            valid: set_flag::SIZE | set_flag::HANDLE,
            handle: file.handle,
            size: (size * page_bytes()) as u64,
            ..SetAttributesRequest::default()
        };
        self.set_attributes(thread, &file.inode, request, Change::Size(size))
            .await?;
        self.see(thread, &file.inode, Fact::Size(size, size));
        Ok(())
    }

    pub async fn chmod(&self, thread: &Rc<Thread>, inode: &Rc<Inode>, mode: u32) -> Result<()> {
        let request = SetAttributesRequest {
            valid: set_flag::MODE,
            mode: libc::S_IFREG | mode,
            ..SetAttributesRequest::default()
        };
        self.set_attributes(thread, inode, request, Change::Mode(mode))
            .await
    }

    pub async fn set_time(&self, thread: &Rc<Thread>, inode: &Rc<Inode>, mtime: u64) -> Result<()> {
        let request = SetAttributesRequest {
            valid: set_flag::MODIFY_TIME,
            mtime,
            ..SetAttributesRequest::default()
        };
        self.set_attributes(thread, inode, request, Change::Mtime(mtime))
            .await
    }

    /// `fdatasync`.
    pub async fn sync(&self, thread: &Rc<Thread>, file: &File) -> Result<()> {
        self.write_back(&file.inode).await;
        self.ask(
            thread,
            Opcode::Sync,
            &file.inode,
            &[file.handle.as_bytes(), 1u64.as_bytes()],
        )
        .await
        .map(drop)
    }

    pub async fn file_system(&self, thread: &Rc<Thread>, file: &File) -> Result<FileSystemReply> {
        Ok(record(
            &self.ask(thread, Opcode::FileSystem, &file.inode, &[]).await?,
        ))
    }

    /// Locks or unlocks the whole file, without waiting.
    pub async fn lock(&self, thread: &Rc<Thread>, file: &File, kind: i32) -> Result<()> {
        let is_record = self.has_record_locks.get();
        if is_record && kind == libc::F_WRLCK {
            file.require(libc::O_RDONLY)?;
        }

        let request = LockRequest {
            handle: file.handle,
            owner: thread.guest as u64,
            lock: FileLock {
                end: i64::MAX as u64,
                kind: kind as u32,
                ..FileLock::default()
            },
            flags: if is_record { 0 } else { LOCK_FLOCK },
            ..LockRequest::default()
        };
        self.ask(thread, Opcode::SetLock, &file.inode, &[request.as_bytes()])
            .await
            .map(drop)
    }
}
