//! The accounts of home and the node. They exist only in a private mount namespace, which each test enters.

use std::fs::File;
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

use rustix::mount::{MountPropagationFlags, mount_change};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::isolation::{self, RUNTIME_DIRECTORY};
use crate::{Account, programs, sys};

/// The first id of the first slot. Each slot has four users.
const FIRST_ID: u32 = 64100;

/// The first subordinate id of the first slot. Each slot has two ranges, this far apart.
const FIRST_SUBID: u32 = 300_000;
const SUBID_DISTANCE: u32 = 100_000;

/// An unprivileged account, whose group has the same name and id.
#[derive(Clone, Copy)]
pub(crate) struct User {
    pub name: &'static str,
    pub id: u32,
}

fn slot() -> u32 {
    isolation::slot().expect("a test that runs as root is isolated")
}

/// Returns home's user and the node's with subordinate ids, then those without. No concurrent test has their ids.
fn users() -> [User; 4] {
    let names = ["afield", "afield-node", "nosub", "nosub-node"];
    std::array::from_fn(|index| User {
        name: names[index],
        id: FIRST_ID + 4 * slot() + index as u32,
    })
}

/// The accounts of one test. `None` stands for the suite's own.
#[derive(Clone, Copy, Default)]
pub(crate) struct Accounts {
    pub home: Option<User>,
    pub node: Option<User>,
}

impl Accounts {
    /// Moves the calling thread, and so all that it starts, into the namespace that has the accounts.
    pub fn enter(account: Account) -> Self {
        if account == Account::Own {
            return Self::default();
        }

        static NAMESPACE: LazyLock<File> = LazyLock::new(create_namespace);
        let directory = std::env::current_dir().expect("the working directory exists");
        sys::unshare_in_thread(libc::CLONE_FS).expect("memory is available");
        move_into_link_name_space(NAMESPACE.as_fd(), Some(LinkNameSpaceType::Mount)).expect("root may");
        std::env::set_current_dir(directory).expect("the namespace is a copy");

        let users = users().map(Some);
        let [home, node] = match account {
            Account::User => [users[0], users[1]],
            Account::NoSubids => [users[2], users[3]],
            Account::Own | Account::Root => [None; 2],
        };
        Self { home, node }
    }

    /// Returns `$AS_NODE`, the prefix with which a script at home runs a command as the node's user.
    pub fn as_node(self) -> String {
        let (Some(User { name, .. }), Some(User { id, .. })) = (self.home, self.node) else {
            return "env".to_owned();
        };
        format!("{RUNTIME_DIRECTORY}/{name}/setpriv --reuid={id} --regid={id} --keep-groups")
    }

    /// Returns `$SHARED`, a directory for build caches that tests share.
    pub fn shared(self) -> PathBuf {
        self.home.map_or_else(programs::cache, |user| {
            Path::new(RUNTIME_DIRECTORY).join(user.name).join("cache")
        })
    }

    /// Returns `$RUST`, a path of the Rust toolchain that home's user may read.
    pub fn rust(self) -> PathBuf {
        self.home
            .map_or_else(toolchain, |_| Path::new(RUNTIME_DIRECTORY).join("rust"))
    }
}

pub(crate) fn toolchain() -> PathBuf {
    Path::new(env!("CARGO")).with_file_name("..")
}

fn create_namespace() -> File {
    sys::unshare_in_thread(libc::CLONE_NEWNS).expect("root may");
    mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC).expect("root may");

    let ranges = [0, 1].map(|index| FIRST_SUBID + (2 * slot() + index) * SUBID_DISTANCE);
    let status = Command::new("bash")
        .args([
            "-euc",
            include_str!("accounts.sh"),
            "accounts.sh",
            RUNTIME_DIRECTORY,
        ])
        .args([toolchain(), programs::cache()])
        .args(ranges.map(|first| first.to_string()))
        .args(
            users()
                .map(|user| [user.name.to_owned(), user.id.to_string()])
                .concat(),
        )
        .env("PATH", afield_runner::PATH)
        .status();
    assert!(
        status.expect("bash runs").success(),
        "cannot create the test accounts"
    );

    File::open("/proc/thread-self/ns/mnt").expect("/proc is mounted")
}
