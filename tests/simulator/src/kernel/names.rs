//! Path lookup, and the calls on directories.

use std::cell::Cell;
use std::rc::Rc;

use afield_abi::fuse::{
    AccessRequest, Entries, EntryReply, LinkRequest, MakeDirectoryRequest, Opcode, ReadRequest,
    RenameRequest, open_reply_flag,
};
use zerocopy::IntoBytes;

use afield_linux::Errno;

use super::{Dentry, File, Inode, Kernel, NEW_FILE, Result, Submitted, Thread, record};
use crate::oracle::{Change, Fact};

/// How a name is looked up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Intent {
    /// The lookup takes the directory's lock if it needs it.
    Walk,
    /// The caller holds that lock.
    Locked,
    /// It does, and no cached entry is trusted: `LOOKUP_EXCL` or `LOOKUP_RENAME_TARGET`.
    Exclusive,
}

/// All names that scripts use.
pub const NAMES: [&str; 6] = ["a", "b", "c", "d", "e", "n"];

impl Kernel {
    fn dentry(&self, directory: &Inode, name: &str) -> Option<Rc<Dentry>> {
        self.dentries
            .borrow()
            .get(&(directory.id, name.to_owned()))
            .cloned()
    }

    pub(super) fn set_dentry(&self, directory: &Inode, name: &str, inode: Option<Rc<Inode>>, is_valid: bool) {
        let is_valid = Cell::new(is_valid);
        let dentry = Rc::new(Dentry { inode, is_valid });
        self.dentries
            .borrow_mut()
            .insert((directory.id, name.to_owned()), dentry);
    }

    pub(super) fn drop_dentry(&self, directory: u64, name: &str) -> bool {
        self.dentries
            .borrow_mut()
            .remove(&(directory, name.to_owned()))
            .is_some()
    }

    /// `fuse_dir_changed`.
    pub(super) fn directory_changed(&self, directory: &Inode) {
        directory.invalidate_attributes();
        directory.listing.take();
    }

    /// Returns the directory of `path`, and the last name.
    pub async fn parent<'a>(&self, thread: &Rc<Thread>, path: &'a str) -> Result<(Rc<Inode>, &'a str)> {
        let (above, name) = path.rsplit_once('/').unwrap_or(("", path));
        let directory = self.walk(thread, above).await?;
        if directory.kind() == libc::S_IFDIR {
            Ok((directory, name))
        } else {
            Err(Errno::ENOTDIR)
        }
    }

    /// Resolves a path without following symbolic links.
    pub async fn walk(&self, thread: &Rc<Thread>, path: &str) -> Result<Rc<Inode>> {
        let mut inode = Rc::clone(&self.root);
        for name in path.split('/').filter(|name| !name.is_empty()) {
            inode = self
                .look_up(thread, &inode, name, Intent::Walk)
                .await?
                .ok_or(Errno::ENOENT)?;
        }
        Ok(inode)
    }

    pub async fn look_up(
        &self,
        thread: &Rc<Thread>,
        directory: &Inode,
        name: &str,
        intent: Intent,
    ) -> Result<Option<Rc<Inode>>> {
        let found = match self.revalidate(thread, directory, name, intent).await? {
            Some(found) => found,
            None if intent == Intent::Walk => {
                let _lock = directory.lock.shared().await;
                self.look_up_slowly(thread, directory, name).await?
            }
            None => self.look_up_slowly(thread, directory, name).await?,
        };

        let is_target = self
            .targets
            .borrow()
            .values()
            .any(|(of, target)| (*of, &**target) == (directory.id, name));
        if !is_target {
            self.see(
                thread,
                directory,
                Fact::Entry(name.to_owned(), found.as_ref().map(|inode| inode.number)),
            );
        }
        Ok(found)
    }

    async fn send_lookup(&self, thread: &Rc<Thread>, directory: &Inode, name: &str) -> Result<EntryReply> {
        match self
            .ask(thread, Opcode::Lookup, directory, &[name.as_bytes(), &[0]])
            .await
        {
            Err(Errno::ENOENT) => Ok(EntryReply::default()),
            reply => Ok(record(&reply?)),
        }
    }

    /// `fuse_dentry_revalidate`. Returns `None` if the dentry cannot be used.
    async fn revalidate(
        &self,
        thread: &Rc<Thread>,
        directory: &Inode,
        name: &str,
        intent: Intent,
    ) -> Result<Option<Option<Rc<Inode>>>> {
        let Some(dentry) = self.dentry(directory, name) else {
            return Ok(None);
        };
        if dentry.is_valid.get() && matches!(intent, Intent::Walk | Intent::Locked) {
            return Ok(Some(dentry.inode.clone()));
        }

        if let Some(inode) = &dentry.inode {
            let version = self.version.get();
            let entry = self.send_lookup(thread, directory, name).await?;
            if entry.inode == inode.id {
                self.get_inode(&entry, version).await;
                dentry.is_valid.set(entry.entry_valid > 0);
                return Ok(Some(dentry.inode.clone()));
            } else if entry.inode != 0 {
                self.forget(entry.inode, 1);
            }
        }
        self.dentries
            .borrow_mut()
            .retain(|_, other| !Rc::ptr_eq(other, &dentry));
        Ok(None)
    }

    async fn look_up_slowly(
        &self,
        thread: &Rc<Thread>,
        directory: &Inode,
        name: &str,
    ) -> Result<Option<Rc<Inode>>> {
        let version = self.version.get();
        let entry = self.send_lookup(thread, directory, name).await?;
        let inode = match entry.inode {
            0 => None,
            _ => Some(self.get_inode(&entry, version).await),
        };
        self.set_dentry(directory, name, inode.clone(), entry.entry_valid > 0);
        Ok(inode)
    }

    /// Enters the reply to a creation.
    pub(super) async fn instantiate(&self, directory: &Inode, name: &str, entry: &EntryReply) -> Rc<Inode> {
        let inode = self.get_inode(entry, 0).await;
        self.set_dentry(directory, name, Some(Rc::clone(&inode)), entry.entry_valid > 0);
        self.directory_changed(directory);
        inode
    }

    /// Makes a directory, a symbolic link or a hard link to `source`.
    async fn make(
        &self,
        thread: &Rc<Thread>,
        path: &str,
        opcode: Opcode,
        around: [&[u8]; 2],
        source: Option<&Rc<Inode>>,
    ) -> Result<()> {
        let (directory, name) = self.parent(thread, path).await?;
        let _lock = directory.lock.exclusive().await;
        if self
            .look_up(thread, &directory, name, Intent::Exclusive)
            .await?
            .is_some()
        {
            return Err(Errno::EEXIST);
        }

        self.begin_change(thread, &[&directory, source.unwrap_or(&directory)]);
        let _source = match source {
            Some(source) => Some(source.lock.exclusive().await),
            None => None,
        };
        let entry = Change::Entry(
            name.to_owned(),
            Some(source.map_or(NEW_FILE, |source| source.number)),
        );
        let request = Submitted {
            changes: [(directory.number, entry)]
                .into_iter()
                .chain(source.map(|source| (source.number, Change::Link)))
                .chain(
                    (opcode == Opcode::MakeDirectory)
                        .then_some((directory.number, Change::Subdirectories(1))),
                )
                .collect(),
            ..self.prepare(
                Some(thread),
                opcode,
                &directory,
                &[around[0], name.as_bytes(), &[0], around[1]],
            )
        };
        let reply = self.submit(request).await?;
        self.instantiate(&directory, name, &record(&reply)).await;
        source.inspect(|source| source.is_valid.set(false));
        Ok(())
    }

    pub async fn mkdir(&self, thread: &Rc<Thread>, path: &str) -> Result<()> {
        let request = MakeDirectoryRequest {
            mode: 0o755,
            umask: 0,
        };
        self.make(
            thread,
            path,
            Opcode::MakeDirectory,
            [request.as_bytes(), &[]],
            None,
        )
        .await
    }

    pub async fn symlink(&self, thread: &Rc<Thread>, path: &str, target: u32) -> Result<()> {
        self.make(
            thread,
            path,
            Opcode::SymbolicLink,
            [&[], format!("{target}\0").as_bytes()],
            None,
        )
        .await
    }

    pub async fn link(&self, thread: &Rc<Thread>, from: &str, to: &str) -> Result<()> {
        let source = self.walk(thread, from).await?;
        if source.kind() == libc::S_IFDIR {
            return Err(Errno::EPERM);
        }
        let request = LinkRequest { old_inode: source.id };
        self.make(thread, to, Opcode::Link, [request.as_bytes(), &[]], Some(&source))
            .await
    }

    /// `fuse_entry_unlinked`.
    fn unlinked(&self, inode: &Inode) {
        self.bump(inode);
        inode.is_valid.set(false);
    }

    pub async fn remove(&self, thread: &Rc<Thread>, path: &str, opcode: Opcode) -> Result<()> {
        let (directory, name) = self.parent(thread, path).await?;
        let _lock = directory.lock.exclusive().await;
        let inode = self
            .look_up(thread, &directory, name, Intent::Locked)
            .await?
            .ok_or(Errno::ENOENT)?;
        match (opcode, inode.kind() == libc::S_IFDIR) {
            (Opcode::Unlink, true) => return Err(Errno::EISDIR),
            (Opcode::RemoveDirectory, false) => return Err(Errno::ENOTDIR),
            _ => {}
        }
        let _victim = inode.lock.exclusive().await;

        self.begin_change(thread, &[&directory, &inode]);
        let mut changes = vec![
            (directory.number, Change::Entry(name.to_owned(), None)),
            (inode.number, Change::Unlink),
        ];
        changes.extend(
            (opcode == Opcode::RemoveDirectory).then_some((directory.number, Change::Subdirectories(-1))),
        );
        let request = Submitted {
            changes,
            ..self.prepare(Some(thread), opcode, &directory, &[name.as_bytes(), &[0]])
        };
        let result = self.submit(request).await;
        if matches!(result, Ok(_) | Err(Errno::ENOENT)) {
            self.drop_dentry(directory.id, name);
        }
        result?;
        self.directory_changed(&directory);
        self.unlinked(&inode);
        Ok(())
    }

    pub async fn rename(&self, thread: &Rc<Thread>, from: &str, to: &str) -> Result<()> {
        thread.has_stale_rename.set(false);
        let ((source, old), (target, new)) =
            (self.parent(thread, from).await?, self.parent(thread, to).await?);
        // An ancestor is locked first, and has the shorter path.
        let (first, second) = if (from.len(), from) <= (to.len(), to) {
            (&source, &target)
        } else {
            (&target, &source)
        };
        let _first = first.lock.exclusive().await;
        let _second = match first.id == second.id {
            true => None,
            false => Some(second.lock.exclusive().await),
        };
        let moved = self
            .look_up(thread, &source, old, Intent::Locked)
            .await?
            .ok_or(Errno::ENOENT)?;
        let is_valid = self
            .dentry(&source, old)
            .is_some_and(|dentry| dentry.is_valid.get());
        let replaced = self.look_up(thread, &target, new, Intent::Exclusive).await?;
        if replaced.as_ref().is_some_and(|replaced| replaced.id == moved.id) {
            // As after `ESTALE`, a later call of the script stands for the repetition.
            return if thread.has_stale_rename.get() {
                Err(Errno::EAGAIN)
            } else {
                Ok(())
            };
        }
        // Nor does the model move directories, whose locks have an order of their own.
        if [Some(&moved), replaced.as_ref()]
            .iter()
            .flatten()
            .any(|inode| inode.kind() == libc::S_IFDIR)
        {
            return Err(Errno::EISDIR);
        }

        self.begin_change(
            thread,
            &[&source, &target, &moved, replaced.as_ref().unwrap_or(&moved)],
        );
        let record = RenameRequest {
            new_directory: target.id,
        };
        let parts = [record.as_bytes(), old.as_bytes(), &[0], new.as_bytes(), &[0]];
        let mut changes = vec![
            (source.number, Change::Entry(old.to_owned(), None)),
            (target.number, Change::Entry(new.to_owned(), Some(moved.number))),
        ];
        changes.extend(
            replaced
                .as_ref()
                .map(|replaced| (replaced.number, Change::Unlink)),
        );
        let request = Submitted {
            changes,
            ..self.prepare(Some(thread), Opcode::Rename, &source, &parts)
        };
        let result = self.submit(request).await;
        if matches!(result, Ok(_) | Err(Errno::ENOENT)) {
            self.drop_dentry(source.id, old);
            self.drop_dentry(target.id, new);
        }
        result?;

        moved.is_valid.set(false);
        replaced.inspect(|replaced| self.unlinked(replaced));
        self.targets
            .borrow_mut()
            .insert(thread.guest, (target.id, new.to_owned()));
        self.set_dentry(&target, new, Some(moved), is_valid);
        self.directory_changed(&source);
        self.directory_changed(&target);
        Ok(())
    }

    pub async fn access(&self, thread: &Rc<Thread>, inode: &Inode) -> Result<()> {
        let request = AccessRequest {
            mask: libc::X_OK as u32,
            ..AccessRequest::default()
        };
        let result = self
            .ask(thread, Opcode::Access, inode, &[request.as_bytes()])
            .await;
        if inode.kind() == libc::S_IFREG && matches!(result, Ok(_) | Err(Errno::EACCES)) {
            self.see(thread, inode, Fact::IsExecutable(result.is_ok()));
        }
        result.map(drop)
    }

    pub async fn read_link(&self, thread: &Rc<Thread>, inode: &Inode) -> Result<()> {
        if inode.kind() != libc::S_IFLNK {
            return Err(Errno::EINVAL);
        }
        let target = self.ask(thread, Opcode::ReadLink, inode, &[]).await?;
        self.see(thread, inode, Fact::Target(target));
        Ok(())
    }

    /// Lists and closes a directory, with the entries' attributes if `plus`.
    pub async fn list(&self, thread: &Rc<Thread>, file: File, plus: bool) -> Result<()> {
        let directory = Rc::clone(&file.inode);
        let lock = directory.lock.shared().await;
        let is_cached = file.open_flags & open_reply_flag::CACHE_DIRECTORY != 0;
        let cached = directory.listing.borrow().clone().filter(|_| is_cached);
        let names = match cached {
            Some(names) => Ok(names),
            None => self.read_directory(thread, &directory, file.handle, plus).await,
        };
        if let (Ok(names), true) = (&names, is_cached) {
            directory.listing.replace(Some(names.clone()));
        }
        drop(lock);
        self.release(&file);

        let names = names?;
        for name in NAMES {
            let is_listed = names.iter().any(|listed| listed == name);
            self.see(thread, &directory, Fact::IsListed(name, is_listed));
        }
        Ok(())
    }

    async fn read_directory(
        &self,
        thread: &Rc<Thread>,
        directory: &Inode,
        handle: u64,
        plus: bool,
    ) -> Result<Vec<String>> {
        let opcode = if plus {
            Opcode::ReadDirectoryPlus
        } else {
            Opcode::ReadDirectory
        };
        let mut request = ReadRequest {
            handle,
            size: crate::page_bytes() as u32,
            ..ReadRequest::default()
        };
        let mut names = Vec::new();
        loop {
            let version = self.version.get();
            let body = self.ask(thread, opcode, directory, &[request.as_bytes()]).await?;
            if body.is_empty() {
                return Ok(names);
            }

            for listed in Entries::new(&body, plus) {
                let (name, entry) = (
                    String::from_utf8_lossy(listed.name).into_owned(),
                    listed.record.entry,
                );
                request.offset = listed.record.directory.offset;
                // `fuse_direntplus_link`.
                if entry.inode != 0 && !name.starts_with('.') {
                    let inode = self.get_inode(&entry, version).await;
                    self.set_dentry(directory, &name, Some(inode), entry.entry_valid > 0);
                }
                names.push(name);
            }
        }
    }
}
