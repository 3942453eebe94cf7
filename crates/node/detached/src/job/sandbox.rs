//! Makes the overlay the root of a job's first process, and executes its program.

use std::convert::Infallible;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, symlink};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use afield_daemon::admission::Limits;
use afield_devices::{Loan, Sources};
use afield_fuse_device::OWN_DEVICES;
use afield_fuse_device::grafts::{Graft, GraftKind};
use afield_guests::sys::{namespaces, process};
use afield_linux::Pid;
use afield_snapshot::Id;
use afield_snapshot::jobs::Launch;
use afield_text::error_text;
use rustix::mount::{mount_bind, mount_bind_recursive};
use rustix::process::{Resource, Rlimit};
use rustix::thread::CpuSet;

use super::network::Network;
use super::{FAILURE, temporary_directory};
use crate::keeper::mounts::{ROOT, enter_user_namespace};
use crate::log::Log;
use crate::store::{Event, Snapshot};
use crate::{About, Error, Result};

/// A directory in the job's `/dev` for the files that are mounted over home's.
const GENERATED: &str = "/dev/.afield";

const LINKS: [(&str, &str); 5] = [
    ("dev/fd", "/proc/self/fd"),
    ("dev/stdin", "/proc/self/fd/0"),
    ("dev/stdout", "/proc/self/fd/1"),
    ("dev/stderr", "/proc/self/fd/2"),
    ("dev/ptmx", "pts/ptmx"),
];

pub struct Sandbox<'a> {
    pub snapshot: &'a Snapshot,
    pub job: Id,
    pub launch: &'a Launch,
    pub limits: &'a Limits,
    pub loan: &'a Loan,
    pub network: &'a Network,
}

impl Sandbox<'_> {
    /// Runs in new mount and network namespaces, once its output has been `placed`.
    pub fn become_program(&self, placed: io::Result<()>, runner: &UnixStream) -> ! {
        let Err(error) = placed.about("dup2").and_then(|()| self.execute(runner));
        let status = match &error {
            Error::Io { subject, source } if *subject == self.program().to_string_lossy() => {
                match source.kind() {
                    ErrorKind::NotFound => 127,
                    _ => 126,
                }
            }
            _ => FAILURE.into(),
        };
        // The status says enough if the runner has gone.
        writeln!(io::stderr(), "afield: {error}").unwrap_or_default();
        afield_linux::process::exit(status)
    }

    fn program(&self) -> &OsStr {
        self.launch.arguments.first().map_or(OsStr::new(""), |it| it)
    }

    fn execute(&self, runner: &UnixStream) -> Result<Infallible> {
        rustix::process::setsid().about("setsid")?;
        self.network.enter(runner)?;
        self.mount()?;
        self.limit()?;

        let (launch, temporary) = (self.launch, temporary_directory(self.job));
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&temporary)
            .about(&temporary)?;
        enter_user_namespace(launch.uid, launch.gid).about("cannot create the job's user namespace")?;
        std::env::set_current_dir(&*launch.directory).at(&launch.directory)?;
        rustix::process::umask(rustix::fs::Mode::from_raw_mode(launch.umask));
        process::set_dispositions(0);
        process::set_blocked(0).about("sigprocmask")?;

        let mut environment = launch.environment.clone();
        self.loan.set_variables(&mut environment);
        let variables = environment.iter().filter_map(|entry| {
            let (name, value) = entry.split_at(entry.iter().position(|byte| *byte == b'=')?);
            Some((OsStr::from_bytes(name), OsStr::from_bytes(&value[1..])))
        });

        let tool = self.loan.tool(self.program().as_bytes());
        let mut command = Command::new(tool.map_or(self.program(), |path| path.as_os_str()));
        command.arg0(self.program()).args(launch.arguments.iter().skip(1));
        command.env_clear().envs(variables);
        command.envs((!launch.keeps_tmpdir).then_some(("TMPDIR", &temporary)));
        self.network.set_proxies(&mut command);
        Err(command.exec()).about(self.program().display())
    }

    fn mount(&self) -> Result<()> {
        let refused = |error: afield_devices::InstallError| {
            Error::Refused(format!("{error}: {}", error_text(&error.source)))
        };
        let (sources, events) = (
            Sources::open(self.loan).map_err(refused)?,
            self.snapshot.events()?,
        );
        std::env::set_current_dir(self.snapshot.path(ROOT)).about("the layer")?;

        let tmpfs = |path, options| namespaces::mount(c"afield", path, c"tmpfs", libc::MS_NOSUID, options);
        tmpfs(c"dev", c"mode=755").about("/dev")?;
        for name in OWN_DEVICES.into_iter().chain(["tty"]) {
            let path = format!("dev/{name}");
            File::create(&path).about(&path)?;
            mount_bind(format!("/{path}"), &path).about(&path)?;
        }
        LINKS
            .iter()
            .try_for_each(|(path, target)| symlink(target, path).about(path))?;
        ["dev/pts", "dev/shm", &GENERATED[1..]]
            .iter()
            .try_for_each(|path| fs::create_dir(path).about(path))?;
        namespaces::mount(c"devpts", c"dev/pts", c"devpts", libc::MS_NOSUID, c"ptmxmode=666")
            .about("/dev/pts")?;
        tmpfs(c"dev/shm", c"mode=1777").about("/dev/shm")?;
        ["proc", "sys"]
            .iter()
            .try_for_each(|name| mount_bind_recursive(format!("/{name}"), *name).about(name))?;
        namespaces::pivot_here().about("pivot_root")?;

        for (index, (path, text)) in self.network.resolver_files().into_iter().enumerate() {
            let generated = format!("{GENERATED}/{index}");
            fs::write(&generated, text).about(&generated)?;
            mount_bind(&generated, path).about(path)?;
        }
        let installed = sources.install(GENERATED.as_ref(), &mut |graft| add_placeholder(&graft, &events));
        installed.map(drop).map_err(refused)
    }

    /// Applies the user's limits at home, and those of the saved node.
    fn limit(&self) -> Result<()> {
        for (resource, wanted) in [Resource::Nofile, Resource::Stack]
            .into_iter()
            .zip(self.launch.limits)
        {
            let maximum = rustix::process::getrlimit(resource).maximum;
            let current = wanted.into_iter().chain(maximum).min();
            rustix::process::setrlimit(resource, Rlimit { current, maximum }).about("setrlimit")?;
        }

        if self.launch.nice > rustix::process::getpriority_process(None).about("getpriority")? {
            rustix::process::setpriority_process(None, self.launch.nice).about("setpriority")?;
        }
        if !self.limits.competes {
            process::set_idle_policy(Pid::current()).about("sched_setscheduler")?;
        }
        if let Some(count) = self.limits.cpus {
            let (all, mut chosen) = (
                rustix::thread::sched_getaffinity(None).about("sched_getaffinity")?,
                CpuSet::new(),
            );
            let last = (0..CpuSet::MAX_CPU).rev().filter(|cpu| all.is_set(*cpu));
            last.take(count as usize).for_each(|cpu| chosen.set(cpu));
            rustix::thread::sched_setaffinity(None, &chosen).about("sched_setaffinity")?;
        }
        Ok(())
    }
}

/// Makes a mount point or a driver's link in the layer, where it does not count as a change.
fn add_placeholder(graft: &Graft, events: &Log<Event>) -> io::Result<()> {
    let path = Path::new(&graft.path);
    let is_there = match &graft.kind {
        GraftKind::Link(target) => path
            .read_link()
            .is_ok_and(|it| it.as_os_str().as_bytes() == target),
        _ => path.symlink_metadata().is_ok_and(|it| !it.is_symlink()),
    };
    if is_there {
        return Ok(());
    }
    if !path.starts_with("/dev") {
        events
            .append(&[Event::Placeholder(path.into())])
            .map_err(io::Error::other)?;
    }

    let create = || match &graft.kind {
        GraftKind::Link(target) => symlink(OsStr::from_bytes(target), path),
        GraftKind::Placeholder(libc::S_IFDIR) => fs::create_dir(path),
        GraftKind::Placeholder(_) => File::create_new(path).map(drop),
        GraftKind::Absent => Ok(()),
    };
    let removed = if path.symlink_metadata().is_ok() {
        fs::remove_file(path)
    } else {
        Ok(())
    };
    match removed.and_then(|()| create()) {
        // Another job is making the same entry, or it lies in a directory of the node.
        Err(error)
            if matches!(
                error.raw_os_error(),
                Some(libc::EEXIST | libc::EROFS | libc::EBUSY)
            ) =>
        {
            Ok(())
        }
        made => made,
    }
}
