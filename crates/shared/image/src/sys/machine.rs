//! This process's own memory.

/// Frees a buffer and returns its pages to the kernel, which the allocator would not always do.
pub fn free(mut buffer: Vec<u8>) {
    let page = rustix::param::page_size();
    let skipped = buffer.as_ptr().align_offset(page).min(buffer.len());
    let pages = &mut buffer[skipped..];
    // SAFETY: the range consists of whole pages inside the buffer, which at worst become zeros.
    unsafe {
        libc::madvise(
            pages.as_mut_ptr().cast(),
            pages.len() / page * page,
            libc::MADV_DONTNEED,
        )
    };
}
