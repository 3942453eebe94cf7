//! The accounts of home and the node. They exist only in a private mount namespace, which each test enters.

use std::fs::{self, File};
use std::os::fd::AsFd as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::LazyLock;

use rustix::mount::{MountPropagationFlags, mount_change};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use crate::{Account, programs, sys};

/// A tmpfs in the private mount namespace, filled by `accounts.sh`.
const PRIVATE_TMPFS: &str = "/run/afield-e2e";

/// An unprivileged account, whose group has the same name and id.
#[derive(Clone, Copy)]
pub(crate) struct User {
    pub name: &'static str,
    pub id: u32,
}

/// Home's user and the node's.
const WITH_SUBIDS: [User; 2] = [
    User {
        name: "afield",
        id: 64123,
    },
    User {
        name: "afield-node",
        id: 64124,
    },
];
const WITHOUT_SUBIDS: [User; 2] = [
    User {
        name: "nosub",
        id: 64125,
    },
    User {
        name: "nosub-node",
        id: 64126,
    },
];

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

        let [home, node] = match account {
            Account::User => WITH_SUBIDS.map(Some),
            Account::NoSubids => WITHOUT_SUBIDS.map(Some),
            Account::Own | Account::Root => [None; 2],
        };
        Self { home, node }
    }

    /// Returns `$AS_NODE`, the prefix with which a script at home runs a command as the node's user.
    pub fn as_node(self) -> String {
        let (Some(User { name, .. }), Some(User { id, .. })) = (self.home, self.node) else {
            return "env".to_owned();
        };
        format!("{PRIVATE_TMPFS}/{name}/setpriv --reuid={id} --regid={id} --keep-groups")
    }

    /// Returns `$SHARED`, a directory for build caches that the tests of one account share.
    pub fn shared(self) -> PathBuf {
        self.home.map_or_else(programs::cache, |user| {
            Path::new(PRIVATE_TMPFS).join(user.name).join("cache")
        })
    }

    /// Returns `$RUST`, a path of the Rust toolchain that home's user may read.
    pub fn rust(self) -> PathBuf {
        self.home
            .map_or_else(toolchain, |_| Path::new(PRIVATE_TMPFS).join("rust"))
    }
}

fn toolchain() -> PathBuf {
    Path::new(env!("CARGO")).with_file_name("..")
}

fn create_namespace() -> File {
    sys::unshare_in_thread(libc::CLONE_NEWNS).expect("root may");
    mount_change("/", MountPropagationFlags::PRIVATE | MountPropagationFlags::REC).expect("root may");
    fs::create_dir_all(PRIVATE_TMPFS).expect("root may");

    let users = WITH_SUBIDS.iter().chain(&WITHOUT_SUBIDS);
    let status = Command::new("bash")
        .args(["-euc", include_str!("accounts.sh"), "accounts.sh", PRIVATE_TMPFS])
        .args([toolchain(), programs::cache()])
        .args(users.flat_map(|user| [user.name.to_owned(), user.id.to_string()]))
        .env("PATH", afield_runner::PATH)
        .status();
    assert!(
        status.expect("bash runs").success(),
        "cannot create the test accounts"
    );

    File::open("/proc/thread-self/ns/mnt").expect("/proc is mounted")
}
