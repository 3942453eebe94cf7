//! Shared mappings: page faults, stores and writeback. No run both maps a file and reads it, so mapped pages have their own
//! cache, which holds every byte.

use std::rc::Rc;

use afield_abi::fuse::{Opcode, ReadRequest, WriteRequest, write_flag};
use zerocopy::IntoBytes;

use super::{File, Inode, Kernel, Result, Thread};
use crate::columns::Store;
use crate::page_bytes;

#[derive(Debug)]
pub struct MappedPage {
    bytes: Vec<u8>,
    /// If the page is dirty, the handle through which it is written back.
    writer: Option<u64>,
}

impl Kernel {
    pub async fn store(&self, thread: &Rc<Thread>, file: &File, store: Store) -> Result<()> {
        let inode = &file.inode;
        let _pages = inode.page_lock.exclusive().await;
        let is_missing = |index: &usize| !inode.mapped.borrow().contains_key(index);
        let count = (store.page..inode.size()).take(2).take_while(is_missing).count();
        if count > 0 {
            let request = ReadRequest {
                handle: file.handle,
                offset: (store.page * page_bytes()) as u64,
                size: (count * page_bytes()) as u32,
                ..ReadRequest::default()
            };
            let data = self
                .ask(thread, Opcode::Read, inode, &[request.as_bytes()])
                .await?;
            let pages = data.chunks(page_bytes()).map(|bytes| MappedPage {
                bytes: bytes.to_vec(),
                writer: None,
            });
            inode.mapped.borrow_mut().extend((store.page..).zip(pages));
        }

        let mut pages = inode.mapped.borrow_mut();
        let page = pages.get_mut(&store.page).expect("a page within the file");
        store
            .offsets()
            .for_each(|offset| page.bytes[offset % page_bytes()] = store.value);
        page.writer = Some(file.handle);
        self.stores.borrow_mut().push(store);
        Ok(())
    }

    pub(super) async fn write_back(&self, inode: &Inode) {
        if !inode.mapped.borrow().is_empty() {
            let _pages = inode.page_lock.exclusive().await;
            self.write_locked_pages(inode).await;
        }
    }

    async fn write_locked_pages(&self, inode: &Inode) {
        let clean = |(index, page): (&usize, &mut MappedPage)| {
            Some((*index, page.writer.take()?, page.bytes.clone()))
        };
        let dirty = Vec::from_iter(inode.mapped.borrow_mut().iter_mut().filter_map(clean));

        for run in dirty.chunk_by(|one, next| one.0 + 1 == next.0) {
            let request = WriteRequest {
                handle: run[0].1,
                offset: (run[0].0 * page_bytes()) as u64,
                size: (run.len() * page_bytes()) as u32,
                write_flags: write_flag::CACHE,
                ..WriteRequest::default()
            };
            let mut parts = vec![request.as_bytes()];
            parts.extend(run.iter().map(|(.., bytes)| &bytes[..]));
            // A failure shows as lost stores.
            drop(self.ask(&Rc::default(), Opcode::Write, inode, &parts).await);
        }
    }

    /// `invalidate_inode_pages2`.
    pub(super) async fn drop_pages(&self, inode: &Inode) {
        let _pages = inode.page_lock.exclusive().await;
        self.write_locked_pages(inode).await;
        inode.mapped.take();
        inode.pages.take();
        inode.listing.take();
    }
}
