//! Handles FUSE `FORGET` requests.

use std::sync::Arc;

use afield_abi::fuse::{BatchForgetRequest, ForgetOne, ForgetRequest, Opcode};
use afield_file_client::request::Request;
use afield_fuse_device::{RESERVED_BITS, SPECIAL};
use zerocopy::FromBytes;

use super::{Sending, step};
use crate::FuseServer;

/// Returns the inodes and lookup counts in a `FORGET` or `BATCH_FORGET`.
fn parse(request: &Request<'_>) -> Vec<ForgetOne> {
    if let (Opcode::Forget, Ok(ForgetRequest { lookups })) = (request.opcode, request.record()) {
        let inode = request.header.inode;
        return vec![ForgetOne { inode, lookups }];
    }

    let records = request
        .body()
        .get(size_of::<BatchForgetRequest>()..)
        .unwrap_or_default();
    let records = records.as_chunks::<{ size_of::<ForgetOne>() }>().0.iter();
    records
        .filter_map(|record| ForgetOne::read_from_bytes(record).ok())
        .collect()
}

/// Drops the node's state for the inodes that the kernel has forgotten, and decreases home's lookup counts.
pub fn forget(server: &Arc<FuseServer>, request: &Request<'_>) {
    super::cached_opens::send(server);

    let home = &server.home;
    let mut forgets = parse(request);
    let proxies: Vec<ForgetOne> = forgets
        .extract_if(.., |forget| forget.inode & RESERVED_BITS != 0)
        .collect();
    step(server, Sending::Request, |client| {
        for forget in &mut forgets {
            forget.lookups = client.handle_forget(forget.inode, forget.lookups);
        }
    });

    // Of the node's own inodes, only the proxy of a FIFO or device stands for a lookup at home.
    for proxy in proxies.into_iter().filter(|proxy| proxy.inode & SPECIAL != 0) {
        forgets.extend(
            server
                .proxies
                .forget_special(proxy.inode)
                .map(|inode| ForgetOne { inode, ..proxy }),
        );
    }
    server.proc.forget(forgets.iter().map(|forget| forget.inode));
    forgets.retain(|forget| !home.retained.withholds(server, forget));
    step(server, Sending::Request, |client| client.send_forgets(&forgets));
}
