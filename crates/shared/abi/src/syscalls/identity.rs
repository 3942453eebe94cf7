//! Defines how afield handles the system calls for users, groups, capabilities and the host name.

use super::Arg::{In, InOut, Out, Value};
use super::Class::{Both, Home, Node};
use super::Len::{Argument, Fixed};
use super::Restart::Restart;
use super::{Handler, Row, call, nr};

/// Maximum number of supplementary groups (`NGROUPS_MAX`).
const GROUPS_MAX: u32 = 65536;

/// Size of `struct __user_cap_header_struct`.
const CAPABILITY_HEADER_BYTES: u32 = 8;
/// Size of the data argument of `capget` and `capset`: two `struct __user_cap_data_struct`.
///
/// A caller of version 1 of that API passes only one struct. afield still copies the full size to home; the
/// excess bytes are not modified.
const CAPABILITY_BYTES: u32 = 24;

pub(super) const ROWS: &[Row] = &[
    call(nr::GETUID, Node),
    call(nr::GETEUID, Node),
    call(nr::GETGID, Node),
    call(nr::GETEGID, Node),
    call(nr::GETRESUID, Node),
    call(nr::GETRESGID, Node),
    call(nr::SETUID, Both).handler(Handler::User).shaped([Value]),
    call(nr::SETGID, Both).handler(Handler::User).shaped([Value]),
    call(nr::SETREUID, Both)
        .handler(Handler::User)
        .shaped([Value, Value]),
    call(nr::SETREGID, Both)
        .handler(Handler::User)
        .shaped([Value, Value]),
    call(nr::SETRESUID, Both)
        .handler(Handler::User)
        .shaped([Value, Value, Value]),
    call(nr::SETRESGID, Both)
        .handler(Handler::User)
        .shaped([Value, Value, Value]),
    call(nr::SETFSUID, Both)
        .handler(Handler::FileUser)
        .shaped([Value]),
    call(nr::SETFSGID, Both)
        .handler(Handler::FileUser)
        .shaped([Value]),
    call(nr::GETGROUPS, Home).handler(Handler::CachedQuery).shaped([
        Value,
        // In-out, because the kernel writes only as many entries as there are groups.
        InOut(Argument {
            index: 0,
            unit: 4,
            max: GROUPS_MAX,
        }),
    ]),
    call(nr::SETGROUPS, Home).shaped([
        Value,
        In(Argument {
            index: 0,
            unit: 4,
            max: GROUPS_MAX,
        }),
    ]),
    call(nr::CAPGET, Home).handler(Handler::Capabilities).shaped([
        InOut(Fixed(CAPABILITY_HEADER_BYTES)),
        InOut(Fixed(CAPABILITY_BYTES)),
    ]),
    call(nr::CAPSET, Home)
        .handler(Handler::Capabilities)
        .shaped([InOut(Fixed(CAPABILITY_HEADER_BYTES)), In(Fixed(CAPABILITY_BYTES))]),
    call(nr::UNAME, Home)
        .handler(Handler::CachedQuery)
        .shaped([Out(Fixed(390))]),
    call(nr::SETHOSTNAME, Home).shaped([
        In(Argument {
            index: 1,
            unit: 1,
            max: 64,
        }),
        Value,
    ]),
    call(nr::SETDOMAINNAME, Home).shaped([
        In(Argument {
            index: 1,
            unit: 1,
            max: 64,
        }),
        Value,
    ]),
    call(nr::SYSINFO, Node).note("the node's memory and load"),
    call(nr::GETRANDOM, Node).interrupted(Restart),
];
