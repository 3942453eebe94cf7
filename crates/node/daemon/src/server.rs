//! Handles the RPCs that home sends to this node. The handlers run on the thread that reads from the
//! connection to home, so they must neither block nor write to that connection.

use std::sync::Arc;

use afield_abi::mapped_files::MappedFiles;
use afield_context::threads::start;
use afield_fuse_server::FuseServer;
use afield_fuse_server::contents::{self, DiskCache};
use afield_fuse_server::receipts;
use afield_guests::contained::ToInit;
use afield_image::Clocks;
use afield_intercept::SupervisorState;
use afield_link::control::{CacheUsage, GuestUsage, Load, Node, Statistics};
use afield_link::copies::{CopyReply, CopyRequest, Selection};
use afield_link::devices::Inventory;
use afield_link::downloads::{Offer, Prefix};
use afield_link::migration::{MovedGuest, PrecopyStart, Refusal, SwapStep};
use afield_link::resources::{Claims, NodeDirectory, StorageRequest, Stored, Volume, VolumeRequest};
use afield_link::sharing::{FileUser, MappedInode, ReadMapping, SharedDescriptors, Sharers};
use afield_link::shortcuts::Shortcuts;
use afield_link::undelivered::{Action, Chunk, Leftovers};
use afield_link::wire::{InitialState, MountPoint, Spawn, SpawnError};
use afield_linux::Pid;
use afield_proxies::ReadinessSample;
use afield_rpc::Answer;
use afield_sync::Mutex;
use afield_sync::mpsc::Sender;
use afield_trace::{Order, Pause, Supervisor as _};
use serde::Serialize;
use tracing::debug;

use crate::dying::Dying;
use crate::file_users;
use crate::home_clocks::HomeClocks;
use crate::keeper::Keeper;
use crate::load::LoadQuery;
use crate::migration::{self, Moves, Step};
use crate::outage::LeaseHolders;
use crate::session::SessionError;
use crate::spawner::{Replacement, Task};
use crate::stored::HomeFiles;

const CONTAINED: &str = "its job runs with --contain";

/// The server for the `Node` RPC interface, through which home controls this node.
pub struct Server {
    /// State shared by the threads that handle guests' FUSE requests and intercepted system calls. It
    /// includes the table of guests.
    pub supervisor: Arc<SupervisorState>,
    pub files: Arc<FuseServer>,
    /// The migrations of guests to and from this node that are in progress.
    pub moves: Arc<Moves>,
    /// The channel to the thread that starts guests. That thread asks the sandbox's init process to fork
    /// them.
    pub spawner: Sender<Task>,
    pub clocks: HomeClocks,
    /// Channel to the thread that measures load.
    pub loads: Sender<LoadQuery>,
    /// Set if guests have idle priority.
    pub dying: Option<Dying>,
    pub lease_holders: Arc<LeaseHolders>,
    pub thaws: file_users::Thaws,
    pub stored: HomeFiles,
    /// Not set for the embedded node.
    pub keeper: Option<Arc<Keeper>>,
    /// Answers home's queries about the node's devices, such as GPUs.
    pub lender: afield_devices::Lender,
    /// Whether the guests are the relays of contained jobs. Their memory is the session's, and must not be read.
    pub is_contained: bool,
    /// Home's latest mount table, if it has not yet been applied to the sandbox.
    pub mounts: Arc<Mutex<Option<Vec<MountPoint>>>>,
}

impl Server {
    /// Answers an RPC from home with the result of `find`. `find` runs on a new thread, because the thread
    /// that reads from home must not block.
    fn reply_from_thread<T: Serialize + Send + 'static>(
        &self,
        answer: Answer<T>,
        find: impl FnOnce() -> T + Send + 'static,
    ) -> Result<(), SessionError> {
        let found = move || {
            if let Err(error) = answer.send(&find()) {
                debug!("notifying home: {error}");
            }
        };
        Ok(start("answer", found)?)
    }
}

impl Node for Server {
    type Fault = SessionError;

    fn start(
        &self,
        mut spawn: Spawn,
        states: Vec<InitialState>,
        answer: Answer<Result<(), SpawnError>>,
    ) -> Result<(), SessionError> {
        afield_context::receipts::name_job(&self.supervisor.context, spawn.pid, &spawn.arguments.join(&b' '));
        let is_vacant = self.supervisor.context.guests.lock().pids().is_empty();
        if is_vacant {
            self.supervisor.tree.client().forget_watches();
        }

        (self.supervisor.tree.client()).set_clock_use(spawn.clock_use, afield_link::file_clock::stamp);

        self.supervisor.tracer.note_start(spawn.pid, answer);
        self.supervisor.tracer.send(Order::Expect { pid: spawn.pid });

        let spawner = self.spawner.clone();
        Ok(self
            .clocks
            .resolve(spawn.pid, Clocks(spawn.clocks_ns), move |offsets| {
                spawn.clocks_ns = offsets.0;
                // The spawner lives as long as the session.
                let _ = spawner.send(Task::Start(Box::new(spawn), states));
            })?)
    }

    fn mounts(&self, points: Vec<MountPoint>) -> Result<(), SessionError> {
        // Only the latest table matters, so at most one task is queued.
        let mut waiting = self.mounts.lock();
        if waiting.replace(points).is_none() {
            let _ = self.spawner.send(Task::Mount(Arc::clone(&self.mounts)));
        }
        Ok(())
    }

    fn devices(&self, names: Vec<String>, answer: Answer<Inventory>) -> Result<(), SessionError> {
        let lender = self.lender.clone();
        self.reply_from_thread(answer, move || lender.inventory(&names))
    }

    fn return_loan(&self) -> Result<(), SessionError> {
        // The spawner lives as long as the session.
        let _ = self.spawner.send(Task::ReturnLoan);
        Ok(())
    }

    fn renew_loan(&self, answer: Answer<bool>) -> Result<(), SessionError> {
        let _ = self.spawner.send(Task::RenewLoan(answer));
        Ok(())
    }

    fn replace_volumes(
        &self,
        volumes: Vec<NodeDirectory>,
        claims: Claims,
        answer: Answer<Option<Result<Vec<Volume>, String>>>,
    ) -> Result<(), SessionError> {
        let keeper = self.keeper.clone();
        let _ = self.spawner.send(Task::ReplaceVolumes(Replacement {
            volumes,
            claims,
            keeper,
            answer,
        }));
        Ok(())
    }

    fn volumes(
        &self,
        request: VolumeRequest,
        answer: Answer<Result<Vec<Volume>, String>>,
    ) -> Result<(), SessionError> {
        let volumes = self.lender.volumes.clone();
        self.reply_from_thread(answer, move || {
            volumes.serve(&request).map_err(|error| error.to_string())
        })
    }

    fn copy(
        &self,
        request: CopyRequest,
        answer: Answer<Result<CopyReply, String>>,
    ) -> Result<(), SessionError> {
        let lender = self.lender.clone();
        if matches!(request, CopyRequest::Write(_)) {
            let _ = self
                .spawner
                .send(Task::WriteVolume(Box::new((lender, request)), answer));
            return Ok(());
        }
        self.reply_from_thread(answer, move || crate::copies::serve(&lender, &request))
    }

    fn list_at_exit(&self, pid: Pid, selections: Vec<Selection>) -> Result<(), SessionError> {
        crate::copies::list_at_exit(&self.supervisor.context, &self.lender, pid, selections)
    }

    fn storage(
        &self,
        request: StorageRequest,
        answer: Answer<Result<Stored, String>>,
    ) -> Result<(), SessionError> {
        let stored = self.stored.clone();
        self.reply_from_thread(answer, move || {
            stored.serve(request).map_err(|error| error.to_string())
        })
    }

    fn cache(&self, answer: Answer<Result<CacheUsage, String>>) -> Result<(), SessionError> {
        let cache = self.stored.cache.clone();
        self.reply_from_thread(answer, move || {
            let usage = cache.map_or(Ok(CacheUsage::default()), |cache| cache.usage(false));
            usage.map_err(|error| error.to_string())
        })
    }

    fn name_file(&self, handle: u64, path: Vec<u8>) -> Result<(), SessionError> {
        receipts::name_file(&self.files, handle, path);
        Ok(())
    }

    fn keep_writes(&self) -> Result<(), SessionError> {
        if self.keeper.is_some() {
            self.supervisor.context.receipts.enable();
        }
        Ok(())
    }

    fn leftovers(
        &self,
        actions: Vec<Action>,
        answer: Answer<Result<Leftovers, String>>,
    ) -> Result<(), SessionError> {
        let keeper = self.keeper.clone();
        self.reply_from_thread(answer, move || {
            let Some(keeper) = keeper else {
                return Ok(Leftovers::default());
            };
            let listed = keeper.directory.apply(&actions).and_then(|()| keeper.leftovers());
            listed.map_err(|error| format!("{}: {error}", keeper.directory.path().display()))
        })
    }

    fn read_kept(
        &self,
        name: String,
        offset: u64,
        answer: Answer<Result<Chunk, String>>,
    ) -> Result<(), SessionError> {
        let keeper = self.keeper.clone();
        self.reply_from_thread(answer, move || {
            let keeper = keeper.ok_or("the embedded node keeps no writes")?;
            keeper
                .directory
                .read(&name, offset)
                .map_err(|error| error.to_string())
        })
    }

    fn download(&self, offer: Offer) -> Result<(), SessionError> {
        Ok(contents::start_download(&self.files, offer)?)
    }

    fn name_chunks(&self, id: u32, chunks: Vec<Prefix>, is_last: bool) -> Result<(), SessionError> {
        let named = |cache: &DiskCache| cache.downloads.name(id as usize, chunks, is_last);
        Ok(self.files.contents().map_or(Ok(()), named)?)
    }

    fn disable_shortcuts(&self, shortcuts: Shortcuts) -> Result<(), SessionError> {
        self.files.disable(shortcuts);
        Ok(())
    }

    fn shortcut_hits(&self) -> Result<Vec<u64>, SessionError> {
        Ok(self.supervisor.tree.cached().hits())
    }

    fn rights_differ(&self) -> Result<(), SessionError> {
        self.supervisor.tree.client().set_rights_differ();
        Ok(())
    }

    fn signal(&self, pid: Pid, info: Vec<u8>) -> Result<(), SessionError> {
        let info = <[u8; 128]>::try_from(info)
            .map_err(|info| SessionError::Violation(format!("a siginfo of {} bytes", info.len())))?;
        let is_new = || self.supervisor.record_signal(pid, &info);
        let [signal, _, code, ..]: [i32; 32] = zerocopy::transmute!(info);
        match self.supervisor.context.guests.job(pid) {
            Some(job) => job.tell(&ToInit::Signal { signal, code }),
            // A relay that has passed its job on is about to end.
            None if self.supervisor.context.guests.are_contained() => {}
            None => self.supervisor.tracer.deliver(pid, &info, is_new),
        }

        if let Some(dying) = &self.dying {
            dying.note_signal(pid, signal);
        }
        Ok(())
    }

    fn kill(&self, pid: Pid) -> Result<(), SessionError> {
        self.moves.forget(pid);
        receipts::note_kill(&self.files, pid);
        self.supervisor.kill(pid);
        // The guest may not have started yet.
        self.supervisor.tracer.send(Order::Kill { pid });
        if let Some(dying) = &self.dying {
            dying.note_signal(pid, libc::SIGKILL);
        }
        Ok(())
    }

    fn leased(&self, pid: Pid) -> Result<(), SessionError> {
        self.lease_holders.add(&self.supervisor.context.guests, pid);
        Ok(())
    }

    fn hold(&self, pid: Pid) -> Result<(), SessionError> {
        self.supervisor.tracer.send(Order::Hold { pid });
        Ok(())
    }

    fn release(&self, pid: Pid) -> Result<(), SessionError> {
        self.supervisor.tracer.send(Order::Release { pid });
        Ok(())
    }

    fn keep_cpu(&self, pid: Pid) -> Result<(), SessionError> {
        self.supervisor.tracer.send(Order::KeepCpu { pid });
        Ok(())
    }

    fn dies(&self, pid: Pid) -> Result<(), SessionError> {
        self.supervisor.tracer.send(Order::DieHere { pid });
        Ok(())
    }

    fn priority(&self, pid: Pid, nice: i8) -> Result<(), SessionError> {
        if let Some(job) = self.supervisor.context.guests.job(pid) {
            job.tell(&ToInit::Priority(nice));
        }

        let leader = self.supervisor.context.guests.leader_of(pid);
        if let Some(leader) = leader
            && let Err(error) = afield_guests::sys::process::set_priority(leader, nice)
        {
            // The node's user may not be permitted to lower a nice value.
            debug!("priority of {pid}: {error}");
        }
        Ok(())
    }

    fn set_ports(&self, pid: Pid, ports: afield_link::ports::Ports) -> Result<(), SessionError> {
        if let Some(job) = self.supervisor.context.guests.job(pid) {
            *job.home_ports.lock() = ports.leading_home();
            job.tell(&ToInit::Ports(ports));
        }
        Ok(())
    }

    fn ready(&self, pid: Pid, handle: u64, events: u32, sample_number: u32) -> Result<(), SessionError> {
        let number = sample_number;
        self.supervisor
            .proxies
            .ready(pid, handle, ReadinessSample { events, number });
        Ok(())
    }

    fn guests(&self, answer: Answer<Vec<Pid>>) -> Result<(), SessionError> {
        self.supervisor.tracer.send(Order::Guests { answer });
        Ok(())
    }

    fn report_opens(&self, answer: Answer<()>) -> Result<(), SessionError> {
        let files = Arc::clone(&self.files);
        self.reply_from_thread(answer, move || {
            afield_fuse_server::home::cached_opens::send(&files)
        })
    }

    fn shared(
        &self,
        pid: Pid,
        group: Vec<Pid>,
        answer: Answer<Result<SharedDescriptors, Refusal>>,
    ) -> Result<(), SessionError> {
        self.moves.step(pid, Step::Shared(group, answer));
        Ok(())
    }

    fn read_mappings(&self, pids: Vec<Pid>, answer: Answer<Vec<ReadMapping>>) -> Result<(), SessionError> {
        // Reading the mappings of a guest in `execve` blocks, so use a thread that no guest waits for.
        let _ = self.loads.send(LoadQuery::ReadMappings(pids, answer));
        Ok(())
    }

    fn mapped_files(&self, table: MappedFiles) -> Result<(), SessionError> {
        self.supervisor.descriptors.mappings.set_table(table);
        Ok(())
    }

    fn split_jobs(&self, exist: bool) -> Result<(), SessionError> {
        self.supervisor.descriptors.mappings.set_split(exist);
        Ok(())
    }

    fn mappers(
        &self,
        file: MappedInode,
        answer: Answer<Result<Vec<Pid>, String>>,
    ) -> Result<(), SessionError> {
        let context = Arc::clone(&self.supervisor.context);
        self.reply_from_thread(answer, move || {
            file_users::mappers(&context, file).map_err(|error| error.to_string())
        })
    }

    fn freeze_users(
        &self,
        file: MappedInode,
        answer: Answer<Result<Vec<FileUser>, String>>,
    ) -> Result<(), SessionError> {
        let (supervisor, files) = (Arc::clone(&self.supervisor), Arc::clone(&self.files));
        let ticket = self.thaws.ticket();
        self.reply_from_thread(answer, move || {
            file_users::freeze(&supervisor, &files, file, &ticket).map_err(|refusal| refusal.why)
        })
    }

    fn lock_owners(
        &self,
        pid: Pid,
        answer: Answer<Result<Vec<(u64, Pid)>, Refusal>>,
    ) -> Result<(), SessionError> {
        let supervisor = Arc::clone(&self.supervisor);
        self.reply_from_thread(answer, move || file_users::lock_owners(&supervisor, pid))
    }

    fn sharers(&self, pids: Vec<Pid>, answer: Answer<Sharers>) -> Result<(), SessionError> {
        self.supervisor.calls.with_memory(Box::new(move |calls| {
            if let Err(error) = answer.send(&migration::sharers(&calls.context.guests, &pids)) {
                debug!("notifying home: {error}");
            }
        }));
        Ok(())
    }

    fn precopy(&self, pid: Pid, answer: Answer<Result<PrecopyStart, Refusal>>) -> Result<(), SessionError> {
        if self.is_contained {
            return self.reply_from_thread(answer, || Err(CONTAINED.into()));
        }
        self.moves.precopy(pid, answer);
        Ok(())
    }

    fn round(&self, pid: Pid, answer: Answer<Result<(), String>>) -> Result<(), SessionError> {
        self.moves.step(pid, Step::Round(answer));
        Ok(())
    }

    fn next_round(
        &self,
        pid: Pid,
        least: u64,
        most: u64,
        answer: Answer<Result<Option<u64>, String>>,
    ) -> Result<(), SessionError> {
        self.moves.step(pid, Step::NextRound(least..=most, answer));
        Ok(())
    }

    fn swap(&self, pid: Pid, step: SwapStep, answer: Answer<Result<(), String>>) -> Result<(), SessionError> {
        self.moves.step(pid, Step::Swap(step, answer));
        Ok(())
    }

    fn pause(&self, id: u64, pids: Vec<Pid>) -> Result<(), SessionError> {
        self.supervisor.tracer.send(Order::Pause(Pause::Home(id), pids));
        Ok(())
    }

    fn unpause(&self, id: u64) -> Result<(), SessionError> {
        self.thaws.note(id);
        self.supervisor.tracer.send(Order::Unpause(Pause::Home(id)));
        Ok(())
    }

    fn depart(
        &self,
        pid: Pid,
        follows: bool,
        answer: Answer<Result<MovedGuest, Refusal>>,
    ) -> Result<(), SessionError> {
        if self.is_contained {
            return self.reply_from_thread(answer, || Err(CONTAINED.into()));
        }
        match follows {
            true => self.moves.step(pid, Step::Depart(answer)),
            false => self.moves.depart(pid, answer),
        }
        Ok(())
    }

    fn pages(&self, pid: Pid, answer: Answer<Result<u32, String>>) -> Result<(), SessionError> {
        self.moves.step(pid, Step::Pages(answer));
        Ok(())
    }

    fn stay(&self, pid: Pid) -> Result<(), SessionError> {
        self.moves.step(pid, Step::Stay);
        Ok(())
    }

    fn departed(&self, pid: Pid) -> Result<(), SessionError> {
        self.moves.step(pid, Step::Departed);
        Ok(())
    }

    fn arrive(&self, guest: MovedGuest, answer: Answer<Result<(), String>>) -> Result<(), SessionError> {
        self.moves.arrive(guest, false, answer);
        Ok(())
    }

    fn prepare(&self, guest: MovedGuest, answer: Answer<Result<(), String>>) -> Result<(), SessionError> {
        self.moves.arrive(guest, true, answer);
        Ok(())
    }

    fn renew(&self, guest: MovedGuest, answer: Answer<Result<(), String>>) -> Result<(), SessionError> {
        self.moves
            .step(guest.spawn.pid, Step::Renew(Box::new(guest), answer));
        Ok(())
    }

    fn filled(&self, pid: Pid, answer: Answer<Result<(), String>>) -> Result<(), SessionError> {
        self.moves.step(pid, Step::Filled(answer));
        Ok(())
    }

    fn complete(&self, pid: Pid, answer: Answer<Result<(), String>>) -> Result<(), SessionError> {
        self.moves.step(pid, Step::Complete(answer));
        Ok(())
    }

    fn run(&self, pid: Pid, answer: Answer<Result<(), String>>) -> Result<(), SessionError> {
        self.moves.step(pid, Step::Run(answer));
        Ok(())
    }

    fn statistics(&self, stages: bool, answer: Answer<Statistics>) -> Result<(), SessionError> {
        if stages {
            afield_rpc::stages::enable();
        }
        self.supervisor.tracer.send(Order::Statistics { answer });
        Ok(())
    }

    fn load(&self, answer: Answer<Load>) -> Result<(), SessionError> {
        // The load thread lives as long as the session.
        let _ = self.loads.send(LoadQuery::Load(answer));
        Ok(())
    }

    fn members(
        &self,
        answer: Answer<Vec<(Pid, afield_link::contain::JobMembers)>>,
    ) -> Result<(), SessionError> {
        let context = Arc::clone(&self.supervisor.context);
        self.reply_from_thread(answer, move || crate::member_list::list(&context.guests))
    }

    fn uses(&self, answer: Answer<Vec<GuestUsage>>) -> Result<(), SessionError> {
        let _ = self.loads.send(LoadQuery::Uses(answer));
        Ok(())
    }
}
