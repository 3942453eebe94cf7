//! The session's thread for each contained job. It serves the job's init, and applies a lender's limits to processes whose
//! creation the session does not see. Whatever keeps a job from finishing ends this thread, which then tells the user and ends the job.

use std::collections::HashSet;
use std::ffi::OsString;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStringExt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_context::threads;
use afield_devices::{Loan, Marks};
use afield_fuse_server::FuseServer;
use afield_fuse_server::{drain_requests, mapped};
use afield_guests::contained::{Channel, FromInit, Job, ToInit};
use afield_guests::quota::{Quota, QuotaPermit, limit_message};
use afield_guests::sys::seccomp::{Answer, Listener};
use afield_intercept::SupervisorState;
use afield_intercept::members::MemberCalls;
use afield_intercept::refused_ports::RefusedPorts;
use afield_link::deferred::Scope;
use afield_link::wire::Spawn;
use afield_linux::proc::{self, mountinfo};
use afield_linux::{Errno, Pid};
use afield_pause_points::PausePoint;
use afield_trace::{JobEnd, Order, Tracer};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tracing::debug;

use crate::admission::Limits;
use crate::autogroups;
use crate::containers::Membership;
use crate::removable_volumes::Volumes;

/// How often a job's processes are counted.
const LIMIT_INTERVAL: Duration = Duration::from_millis(200);
const RESTART_INTERVAL: Duration = Duration::from_millis(1);

/// Returns the channel to a new job's init, and its other end. A job that joins a container finds its `ticket` there.
pub(crate) fn channel(ticket: Option<&OwnedFd>) -> io::Result<(Channel<ToInit, FromInit>, OwnedFd)> {
    let (ours, theirs) = Channel::pair()?;
    rustix::net::sockopt::set_socket_passcred(&ours, true)?;
    if let Some(ticket) = ticket {
        ours.send_with(&ToInit::Join, ticket)?;
    }
    Ok((ours, theirs))
}

struct Monitor {
    supervisor: Arc<SupervisorState>,
    files: Arc<FuseServer>,
    job: Arc<Job>,
    relay: Pid,
    /// Set while the job has members in a project's container.
    membership: Option<Membership>,
    /// Set while the job has members.
    marks: Option<Marks>,
    listener: Arc<Listener>,
    refused_ports: Arc<RefusedPorts>,
    /// The handles of the job's inherited descriptors.
    inherited: HashSet<u64>,
    /// The IDs of the job's own mounts of home's files.
    mounts: Vec<u64>,
    /// Set if the home's guests are limited. The relay's place is that of the first process.
    quota: Option<(Quota, Vec<QuotaPermit>)>,
    /// Whether the relay has got the job's result.
    has_finished: bool,
    /// The reason for which the thread has ended.
    error: Option<io::Error>,
}

/// Starts a job whose relay is ready.
pub(crate) fn start(
    supervisor: &Arc<SupervisorState>,
    (files, volumes): (&Arc<FuseServer>, &Arc<Volumes>),
    (spawn, inherited, loan): (&Spawn, HashSet<u64>, &Loan),
    (channel, joined): (Channel<ToInit, FromInit>, Option<(Membership, OwnedFd)>),
    (limits, quota): (&Limits, &Quota),
) -> io::Result<()> {
    PausePoint::SessionContain.reach();
    let marks = mark_volumes(supervisor, spawn, loan)?;
    let mut memory_mounts = Vec::new();
    let received = loop {
        match channel.receive_with()? {
            (FromInit::MemoryMount(user), received) => {
                memory_mounts.push((user, received.descriptor.ok_or(Errno::EMFILE)?))
            }
            (_, received) => break received,
        }
    };
    let (init, listener) = received.sender.zip(received.descriptor).ok_or(Errno::EMFILE)?;

    let list = proc::bytes(&format!("{init}/mountinfo"))?;
    let mounts: Vec<u64> = afield_contain::homes_mounts(&list)
        .map(|mount| mount.id.into())
        .collect();
    let points = visible_mounts(&list).into_iter().map(|mount| {
        (
            OsString::from_vec(mount.point).into(),
            mounts.contains(&mount.id.into()),
        )
    });
    let (membership, ticket) = joined.unzip();
    let project = spawn.containment.as_ref().and_then(|it| it.project.as_ref());
    let job = Arc::new(Job::new(
        (init, ticket, project.map(|project| project.digest)),
        channel,
        points.collect(),
        memory_mounts,
        spawn.containment.as_ref().and_then(|it| it.started_in.clone()),
    )?);

    let number = supervisor
        .descriptors
        .installer
        .add_listener(listener.try_clone()?)?;
    let listener = Arc::new(Listener::new(listener, number, None));
    supervisor.tree.mounts.add_copies(&mounts);
    supervisor.proxies.handles().expect_missed_seeks();
    let mut monitor = Monitor {
        supervisor: Arc::clone(supervisor),
        files: Arc::clone(files),
        job: Arc::clone(&job),
        relay: spawn.pid,
        membership,
        marks,
        listener: Arc::clone(&listener),
        refused_ports: RefusedPorts::new(&supervisor.context, spawn.pid, init),
        inherited,
        mounts,
        quota: limits.guests.map(|_| (quota.clone(), Vec::new())),
        has_finished: false,
        error: None,
    };

    *job.home_ports.lock() = spawn
        .containment
        .as_ref()
        .map(|it| it.ports.leading_home())
        .unwrap_or_default();
    let new_sessions = (!limits.competes && autogroups::are_in_effect())
        .then(|| autogroups::start(Arc::clone(&job), Arc::clone(&listener)))
        .transpose()?;
    MemberCalls {
        supervisor: Arc::clone(supervisor),
        listener,
        job: Arc::clone(&job),
        temporary: (spawn.containment.as_ref())
            .and_then(|it| afield_contain::mirrored_temporary(it, spawn.pid)),
        refused_ports: Arc::clone(&monitor.refused_ports),
        new_sessions,
        held: Default::default(),
        volumes: Arc::clone(volumes) as _,
    }
    .start()?;

    // The tracer must know the job before the monitor can end it.
    let (pid, program, arguments) = (spawn.pid, spawn.program.clone(), spawn.arguments.clone());
    in_tracer(supervisor, move |tracer| {
        tracer.begin_job(pid, job, &program, &arguments)
    })?;
    threads::start("contained", move || {
        let Err(error) = monitor.run();
        let error = monitor.error.insert(error);
        debug!("the init of job {} has ended: {error}", monitor.relay);
    })
    .map(drop)
}

/// For a project's job, also reports a container that its agent does not know.
fn mark_volumes(supervisor: &SupervisorState, spawn: &Spawn, loan: &Loan) -> io::Result<Option<Marks>> {
    let Some(containment) = &spawn.containment else {
        return Ok(None);
    };
    let marks = Marks::set(loan, &containment.marks);

    let home = &supervisor.context.home;
    let sent = match marks.as_ref().map(|marks| marks.shared.clone()) {
        _ if containment.started_in.is_none() => Ok(()),
        Ok(None) => Ok(()),
        Ok(Some((volume, mark))) => home.shares_volume(spawn.pid, volume.into_os_string().into_vec(), mark),
        Err(error) => home.notice(
            spawn.pid,
            format!("cannot tell whether another container uses this job's volumes: {error}"),
        ),
    };
    sent.map_err(io::Error::other)?;
    Ok(marks.ok())
}

/// Lists the mounts so that each follows its parent, and one that covers its parent follows that one's other children.
fn visible_mounts(list: &[u8]) -> Vec<mountinfo::Mount<'_>> {
    let mut rest: Vec<_> = mountinfo::parse(list).collect();
    rest.sort_by_key(|mount| mount.point.len());

    let ids: HashSet<u32> = rest.iter().map(|mount| mount.id).collect();
    let (mut pending, mut ordered) = (
        Vec::from_iter(rest.extract_if(.., |mount| !ids.contains(&mount.parent))),
        Vec::new(),
    );
    while let Some(mount) = pending.pop() {
        pending.extend(rest.extract_if(.., |child| child.parent == mount.id));
        ordered.push(mount);
    }
    ordered
}

fn in_tracer<T: Send + 'static>(
    supervisor: &SupervisorState,
    work: impl FnOnce(&mut Tracer) -> T + Send + 'static,
) -> io::Result<T> {
    supervisor
        .tracer
        .run(work)
        .map_err(|refusal| io::Error::other(refusal.why))
}

impl Monitor {
    fn run(&mut self) -> io::Result<std::convert::Infallible> {
        let interval = Timespec::try_from(LIMIT_INTERVAL)
            .ok()
            .filter(|_| self.quota.is_some());
        let mut checked = Instant::now();
        loop {
            if rustix::io::retry_on_intr(|| {
                poll(
                    &mut [PollFd::new(&self.job.channel, PollFlags::IN)],
                    interval.as_ref(),
                )
            })? > 0
            {
                // Home may already have started the next job, for which the point is meant.
                if !self.has_finished {
                    PausePoint::SessionReceive.reach();
                }
                let (message, received) = self.job.channel.receive_with()?;
                self.handle(message, received.descriptor)?;
            }
            if interval.is_some() && checked.elapsed() >= LIMIT_INTERVAL {
                self.apply_limits()?;
                checked = Instant::now();
            }
        }
    }

    fn handle(&mut self, message: FromInit, descriptor: Option<OwnedFd>) -> io::Result<()> {
        let relay = self.relay;
        match message {
            FromInit::MemoryMount(_) | FromInit::Ready => Err(Errno::EPROTO.into()),
            FromInit::MakeRoom { bytes, inodes } => {
                if let Some(cache) = self.files.contents()
                    && let Err(error) = cache
                        .store
                        .make_room(afield_content_cache::space::Amount { bytes, inodes })
                {
                    debug!("shrinking the content cache: {error}");
                }
                Ok(())
            }
            FromInit::Ports(report) => {
                let home = &self.supervisor.context.home;
                home.ports(relay, report).map_err(io::Error::other)
            }
            FromInit::Foreground(command) => {
                let home = &self.supervisor.context.home;
                home.foreground(relay, command).map_err(io::Error::other)
            }
            FromInit::Listening(port) => {
                self.refused_ports.note_server(port);
                Ok(())
            }
            FromInit::Bound(pair) => {
                self.job.published.lock().push(pair);
                Ok(())
            }
            FromInit::Unbound(pair) => {
                // The same pair may already have been bound again.
                let mut published = self.job.published.lock();
                if let Some(index) = published.iter().position(|other| *other == pair) {
                    published.remove(index);
                }
                Ok(())
            }
            FromInit::Exited(status) => {
                self.refused_ports.flush();
                afield_context::receipts::note_exit(&self.supervisor.context, relay, status);
                self.supervisor
                    .context
                    .home
                    .keep_stderr(relay)
                    .map_err(io::Error::other)
            }
            FromInit::Leave => {
                let is_last = self.membership.take().is_some_and(Membership::leave);
                Channel::<bool, ()>::from(descriptor.ok_or(Errno::EMFILE)?).send(&is_last)
            }
            FromInit::Held => {
                self.job.confirm_hold();
                Ok(())
            }
            FromInit::Notice(text) => self
                .supervisor
                .context
                .home
                .notice(relay, text)
                .map_err(io::Error::other),
            FromInit::Failed(why) => Err(io::Error::other(why)),
            FromInit::Stopped { signal, is_relayed } => in_tracer(&self.supervisor, move |tracer| {
                tracer.stop_guest(relay, signal, is_relayed)
            }),
            FromInit::Continued => {
                let home = &self.supervisor.context.home;
                home.stop(relay, libc::SIGCONT as u32, false)
                    .map_err(io::Error::other)
            }
            FromInit::Finished { status, usage, heir } => self.finish(JobEnd { status, usage }, heir),
            FromInit::Answered { id, result } => self
                .listener
                .answer(id, result.map_or(Answer::Continue, Answer::Result))
                .map(drop),
            FromInit::Interrupted(call) => {
                self.supervisor.tracer.send(Order::AnswerInterrupted {
                    tid: call.outer_tid,
                    listener: Arc::clone(&self.listener),
                    notification: call.id,
                    error: afield_linux::arch::RESTART_SYS,
                });
                Ok(())
            }
        }
    }

    fn finish(&mut self, outcome: JobEnd, heir: Option<Pid>) -> io::Result<()> {
        let relay = self.relay;
        if self.job.is_shared() {
            // Another job's daemon may have stored this one's results in a mapping. Its other writes precede the exit anyway.
            if self.supervisor.tree.has_mappings() {
                mapped::flush(&self.files, Some(relay));
            }
            heir.inspect(|heir| self.stop_holding(*heir));
        }

        let end = move |tracer: &mut Tracer| tracer.end_relay(relay, outcome);
        let Some(heir) = heir else {
            self.has_finished = true;
            drop(self.marks.take());
            return in_tracer(&self.supervisor, end);
        };

        if !in_tracer(&self.supervisor, move |tracer| {
            tracer.relays.transfer(relay, heir)
        })? {
            return Err(io::Error::other(
                "its relay was killed while its first process ended",
            ));
        }
        self.relay = heir;

        // Nothing else would end the former relay.
        let passed = self.pass_to_heir(relay, heir);
        in_tracer(&self.supervisor, end).and(passed)
    }

    fn pass_to_heir(&self, relay: Pid, heir: Pid) -> io::Result<()> {
        // Requests that have been attributed to the relay are then in the tables.
        drain_requests(&self.files)?;

        let proxies = &self.supervisor.proxies;
        proxies.pass_to_heir(relay, heir, &self.inherited)?;
        while proxies.restart_operations(relay) | self.supervisor.calls.restart_calls(relay, &self.listener) {
            std::thread::sleep(RESTART_INTERVAL);
        }
        Ok(())
    }

    /// Ends a job that will not finish. Unless it has been killed, the user learns why, and its status is 125.
    fn abort(&self) -> io::Result<()> {
        let (relay, job) = (self.relay, Arc::clone(&self.job));
        let has_failed = in_tracer(&self.supervisor, move |tracer| tracer.relays.fail(relay, &job));

        // The members still have standard error open.
        let told = match has_failed {
            Ok(false) => Ok(()),
            Ok(true) | Err(_) => self.supervisor.context.home.notice(relay, self.explain()),
        };

        let job = Arc::clone(&self.job);
        in_tracer(&self.supervisor, move |tracer| tracer.abort_relay(relay, &job))?;
        told.map_err(io::Error::other)
    }

    fn explain(&self) -> String {
        let why = match &self.error {
            Some(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                "its init process was killed; check whether the node lacks memory, or another job kills `afield-init`".to_owned()
            }
            Some(error) => error.to_string(),
            None => "the node cannot start a thread for it; check the load and `ulimit -u` there".to_owned(),
        };
        format!("the contained job cannot continue: {why}")
    }

    /// Ends the effect of `--own` for the daemons of a job. The user's promise has ended with that job, and they may stay for hours.
    /// They only [share](afield_guests::Guests::job_served_by) the directories of later jobs.
    fn stop_holding(&self, heir: Pid) {
        if let Some(process) = self.supervisor.context.guests.lock().process_mut(heir)
            && process.deferral.1 == Scope::Delegation
        {
            process.deferral.1 = Scope::Nothing;
        }
    }

    fn apply_limits(&mut self) -> io::Result<()> {
        // Init may keep a zombie as the leader of the job's process group.
        let mut processes = self.job.processes();
        let zombie = proc::children(self.job.init)
            .into_iter()
            .find(|pid| proc::Stat::of(pid).is_ok_and(|stat| stat.is_in("Z")));
        processes.retain(|pid| Some(*pid) != zombie);

        let Some((quota, seats)) = &mut self.quota else {
            return Ok(());
        };
        let needed = processes.len().saturating_sub(2);
        seats.truncate(needed);
        while seats.len() < needed {
            match quota.take() {
                Ok(seat) => seats.push(seat),
                Err(most) => {
                    let why = format!("it has {} processes: {}", needed + 1, limit_message(most));
                    return Err(io::Error::other(why));
                }
            }
        }
        Ok(())
    }
}

impl Drop for Monitor {
    fn drop(&mut self) {
        if !self.has_finished
            && let Err(error) = self.abort()
        {
            debug!("ending job {}: {error}", self.relay);
        }
        self.job.kill();
        self.supervisor.tree.mounts.remove_copies(&self.mounts);
    }
}
