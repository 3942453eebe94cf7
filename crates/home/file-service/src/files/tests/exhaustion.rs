//! Tests of a file service that can open no descriptor.

use std::fs::{File, Permissions};
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;

use afield_abi::fuse::{AccessRequest, Opcode, ROOT_INODE};
use afield_linux::{Errno, Pid};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use zerocopy::{FromZeros, IntoBytes};

use super::Client;
use crate::files::rights::set_capabilities;

/// The limit affects no other test, because each has its own process.
fn without_descriptors<T>(work: impl FnOnce() -> T) -> T {
    let limit = getrlimit(Resource::Nofile);
    setrlimit(
        Resource::Nofile,
        Rlimit {
            current: Some(0),
            ..limit
        },
    )
    .unwrap();
    let result = work();
    setrlimit(Resource::Nofile, limit).unwrap();
    result
}

#[test]
fn an_untested_file_may_have_a_writer() {
    let client = Client::new();
    let file = File::create(client.path("file")).unwrap();
    let ask = || client.service.cache.may_have_writer(file.as_fd(), Pid::current());
    assert!(without_descriptors(ask));
}

#[test]
fn unreadable_credentials_grant_nothing() {
    if !rustix::process::geteuid().is_root() {
        afield_runner::skip("needs root");
    }

    // The directory admits all but its group.
    let mut client = Client::new();
    std::fs::set_permissions(&client.home.0, Permissions::from_mode(0o707)).unwrap();
    (client.uid, client.gid) = (1234, 1234);
    let request = AccessRequest {
        mask: libc::W_OK as u32,
        ..AccessRequest::new_zeroed()
    };
    let access = || client.call(Opcode::Access, ROOT_INODE, &[request.as_bytes()]);
    assert_eq!(without_descriptors(access), Err(Errno::EMFILE));

    let (callers, pid) = (&client.service.callers, Pid::current());
    callers.set_mixed_credentials();
    assert_eq!(without_descriptors(|| callers.executes(pid, false)), Some([0; 3]));

    let thread = Pid::new(rustix::thread::gettid().as_raw_pid() as u32);
    set_capabilities([0; 3]).unwrap();
    without_descriptors(|| callers.rights_changed(thread));
    assert_eq!(callers.capability_overrides().of(thread), Some(0));
}
