//! Fuzzes the RPC calls between home and node.

use std::cell::RefCell;

use afield_fuzz::{Random, run};
use afield_link::control::{
    CacheUsage, DescriptorChange, GuestUsage, HOME_INTERFACE, Home, HomeClient, Load, NODE_INTERFACE, Node,
    NodeClient, Statistics, dispatch_home, dispatch_node,
};
use afield_link::copies::{CopyReply, CopyRequest, Listing, Selection};
use afield_link::devices::Inventory;
use afield_link::frame::PAYLOAD_BYTES_MAX;
use afield_link::migration::{self, MovedGuest};
use afield_link::resources::{StorageRequest, Stored, Volume, VolumeRequest};
use afield_link::sharing::{FileUser, MappedInode, ReadMapping, SharedDescriptors, Sharers};
use afield_link::undelivered::{Action, Chunk, Leftovers, Receipt, Target};
use afield_link::wire::{self, Descriptor, Inherited, MountPoint, Spawn, SpawnError, Usage};
use afield_linux::{Errno, Pid};
use afield_rpc::endpoint::{Connection, Endpoint};
use afield_rpc::envelope::{Envelope, Refusal};
use afield_rpc::{Answer, CallError};

fn spawn() -> Spawn {
    Spawn {
        pid: Pid::new(4321),
        program: b"/bin/true".to_vec(),
        arguments: vec![b"true".to_vec(), b"x".to_vec()],
        environment: vec![b"A=b".to_vec()],
        directory: b"/".to_vec(),
        umask: 0o22,
        limits: vec![(1, 2); 16],
        ignored: 0,
        blocked: 0,
        ids: [1000; 6],
        ipc_owner: false,
        childless: true,
        clocks_ns: [0; 2],
        clock_use: Default::default(),
        cpus: Vec::new(),
        is_spread: false,
        containment: None,
        deferral: Default::default(),
        python_module: None,
        devices: None,
        descriptors: vec![
            Descriptor {
                number: 0,
                object: Inherited::Handle {
                    handle: 1,
                    flags: 0,
                    stream: true,
                    offset: 0,
                    terminal: false,
                    device: false,
                    size: 0,
                },
            },
            Descriptor {
                number: 1,
                object: Inherited::Device {
                    name: "null".into(),
                    flags: 1,
                },
            },
            Descriptor {
                number: 2,
                object: Inherited::Path {
                    path: b"/tmp".to_vec(),
                    flags: 0,
                    offset: 0,
                },
            },
        ],
    }
}

/// Returns valid RPC messages from both sides, as the seed corpus.
fn envelopes() -> Vec<Vec<u8>> {
    let arguments = wire::encode(&(spawn(),)).unwrap();
    [
        Envelope::Bind,
        Envelope::Request {
            binding: (1 << 32) + 1,
            number: 1,
            floor: 1,
            operation: 0,
            arguments: &arguments,
        },
        Envelope::Request {
            binding: 0,
            number: 1,
            floor: 1,
            operation: 0,
            arguments: &arguments,
        },
        Envelope::Notification {
            binding: 0,
            number: 4,
            operation: 2,
            arguments: &[0x81, 0x20],
        },
        Envelope::Reply {
            binding: (1 << 32) + 1,
            number: 1,
            outcome: Ok(&[0]),
        },
        Envelope::Reply {
            binding: 0,
            number: 1,
            outcome: Err(Refusal::UnknownBinding),
        },
        Envelope::Cancel {
            binding: 0,
            number: 1,
        },
    ]
    .iter()
    .map(Envelope::encode)
    .collect()
}

struct NullConnection;

impl Connection for NullConnection {
    fn send(&self, _: &[u8]) -> Result<(), CallError> {
        Ok(())
    }
}

/// A stub server for the `Node` and `Home` RPC interfaces. Its handlers only inspect their arguments.
#[derive(Default)]
struct StubPeer {
    starts: RefCell<Vec<Answer<Result<(), SpawnError>>>>,
}

impl Node for StubPeer {
    type Fault = ();

    fn start(
        &self,
        spawn: Spawn,
        _: Vec<afield_link::wire::InitialState>,
        answer: Answer<Result<(), SpawnError>>,
    ) -> Result<(), ()> {
        assert!(spawn.arguments.len() <= PAYLOAD_BYTES_MAX);
        let mut starts = self.starts.borrow_mut();
        starts.truncate(20);
        starts.push(answer);
        Ok(())
    }

    fn mounts(&self, points: Vec<MountPoint>) -> Result<(), ()> {
        assert!(points.len() <= PAYLOAD_BYTES_MAX);
        Ok(())
    }

    fn download(&self, _: afield_link::downloads::Offer) -> Result<(), ()> {
        Ok(())
    }

    fn name_chunks(&self, _: u32, _: Vec<afield_link::downloads::Prefix>, _: bool) -> Result<(), ()> {
        Ok(())
    }

    fn disable_shortcuts(&self, _: afield_link::shortcuts::Shortcuts) -> Result<(), ()> {
        Ok(())
    }

    fn shortcut_hits(&self) -> Result<Vec<u64>, ()> {
        Ok(Vec::new())
    }

    fn rights_differ(&self) -> Result<(), ()> {
        Ok(())
    }

    fn signal(&self, _: Pid, _: Vec<u8>) -> Result<(), ()> {
        Ok(())
    }

    fn kill(&self, _: Pid) -> Result<(), ()> {
        Ok(())
    }

    fn hold(&self, _: Pid) -> Result<(), ()> {
        Ok(())
    }

    fn keep_cpu(&self, _: Pid) -> Result<(), ()> {
        Ok(())
    }

    fn dies(&self, _: Pid) -> Result<(), ()> {
        Ok(())
    }

    fn release(&self, _: Pid) -> Result<(), ()> {
        Err(())
    }

    fn set_ports(&self, _: Pid, _: afield_link::ports::Ports) -> Result<(), ()> {
        Ok(())
    }

    fn priority(&self, _: Pid, _: i8) -> Result<(), ()> {
        Ok(())
    }

    fn ready(&self, _: Pid, _: u64, _: u32, _: u32) -> Result<(), ()> {
        Ok(())
    }

    fn guests(&self, answer: Answer<Vec<Pid>>) -> Result<(), ()> {
        answer.send(&vec![Pid::new(1)]).map_err(|_| ())
    }

    fn report_opens(&self, answer: Answer<()>) -> Result<(), ()> {
        answer.send(&()).map_err(|_| ())
    }

    fn statistics(&self, _: bool, answer: Answer<Statistics>) -> Result<(), ()> {
        answer.send(&Statistics::default()).map_err(|_| ())
    }

    fn load(&self, _: Answer<Load>) -> Result<(), ()> {
        Ok(())
    }

    fn devices(&self, _: Vec<String>, answer: Answer<Inventory>) -> Result<(), ()> {
        answer.send(&Inventory::default()).map_err(|_| ())
    }

    fn return_loan(&self) -> Result<(), ()> {
        Ok(())
    }

    fn replace_volumes(
        &self,
        _: Vec<afield_link::resources::NodeDirectory>,
        _: afield_link::resources::Claims,
        answer: Answer<Option<Result<Vec<afield_link::resources::Volume>, String>>>,
    ) -> Result<(), ()> {
        answer.send(&None).map_err(|_| ())
    }

    fn renew_loan(&self, answer: Answer<bool>) -> Result<(), ()> {
        answer.send(&true).map_err(|_| ())
    }

    fn volumes(&self, _: VolumeRequest, answer: Answer<Result<Vec<Volume>, String>>) -> Result<(), ()> {
        answer.send(&Ok(Vec::new())).map_err(|_| ())
    }

    fn copy(&self, _: CopyRequest, answer: Answer<Result<CopyReply, String>>) -> Result<(), ()> {
        answer.send(&Ok(CopyReply::Parts(Vec::new()))).map_err(|_| ())
    }

    fn list_at_exit(&self, _: Pid, _: Vec<Selection>) -> Result<(), ()> {
        Ok(())
    }

    fn storage(&self, _: StorageRequest, answer: Answer<Result<Stored, String>>) -> Result<(), ()> {
        answer.send(&Ok(Stored::default())).map_err(|_| ())
    }

    fn cache(&self, answer: Answer<Result<CacheUsage, String>>) -> Result<(), ()> {
        answer.send(&Ok(CacheUsage::default())).map_err(|_| ())
    }

    fn members(&self, answer: Answer<Vec<(Pid, afield_link::contain::JobMembers)>>) -> Result<(), ()> {
        answer.send(&Vec::new()).map_err(drop)
    }

    fn uses(&self, answer: Answer<Vec<GuestUsage>>) -> Result<(), ()> {
        answer.send(&Vec::new()).map_err(|_| ())
    }

    fn sharers(&self, _: Vec<Pid>, answer: Answer<Sharers>) -> Result<(), ()> {
        answer.send(&Sharers::default()).map_err(|_| ())
    }

    fn mapped_files(&self, table: afield_abi::mapped_files::MappedFiles) -> Result<(), ()> {
        table.classify(b"/a/b");
        Ok(())
    }

    fn name_file(&self, _: u64, _: Vec<u8>) -> Result<(), ()> {
        Ok(())
    }

    fn keep_writes(&self) -> Result<(), ()> {
        Ok(())
    }

    fn leftovers(&self, _: Vec<Action>, answer: Answer<Result<Leftovers, String>>) -> Result<(), ()> {
        answer.send(&Err(String::new())).map_err(|_| ())
    }

    fn read_kept(&self, name: String, _: u64, answer: Answer<Result<Chunk, String>>) -> Result<(), ()> {
        answer.send(&Err(name)).map_err(|_| ())
    }

    fn split_jobs(&self, _: bool) -> Result<(), ()> {
        Ok(())
    }

    fn mappers(&self, _: MappedInode, answer: Answer<Result<Vec<Pid>, String>>) -> Result<(), ()> {
        answer.send(&Ok(Vec::new())).map_err(|_| ())
    }

    fn freeze_users(&self, _: MappedInode, answer: Answer<Result<Vec<FileUser>, String>>) -> Result<(), ()> {
        answer.send(&Ok(Vec::new())).map_err(|_| ())
    }

    fn lock_owners(
        &self,
        _: Pid,
        answer: Answer<Result<Vec<(u64, Pid)>, migration::Refusal>>,
    ) -> Result<(), ()> {
        answer.send(&Ok(Vec::new())).map_err(|_| ())
    }

    fn read_mappings(&self, _: Vec<Pid>, answer: Answer<Vec<ReadMapping>>) -> Result<(), ()> {
        answer.send(&Vec::new()).map_err(|_| ())
    }

    fn shared(
        &self,
        _: Pid,
        _: Vec<Pid>,
        _: Answer<Result<SharedDescriptors, migration::Refusal>>,
    ) -> Result<(), ()> {
        Ok(())
    }

    fn precopy(
        &self,
        _: Pid,
        _: Answer<Result<migration::PrecopyStart, migration::Refusal>>,
    ) -> Result<(), ()> {
        Ok(())
    }

    fn next_round(&self, _: Pid, _: u64, _: u64, _: Answer<Result<Option<u64>, String>>) -> Result<(), ()> {
        Ok(())
    }

    fn swap(
        &self,
        _: Pid,
        _: afield_link::migration::SwapStep,
        _: Answer<Result<(), String>>,
    ) -> Result<(), ()> {
        Ok(())
    }

    fn pause(&self, _: u64, _: Vec<Pid>) -> Result<(), ()> {
        Ok(())
    }

    fn leased(&self, _: Pid) -> Result<(), ()> {
        Ok(())
    }

    fn unpause(&self, _: u64) -> Result<(), ()> {
        Ok(())
    }

    fn round(&self, _: Pid, answer: Answer<Result<(), String>>) -> Result<(), ()> {
        answer.send(&Ok(())).map_err(|_| ())
    }

    fn depart(&self, _: Pid, _: bool, _: Answer<Result<MovedGuest, migration::Refusal>>) -> Result<(), ()> {
        Ok(())
    }

    fn pages(&self, _: Pid, answer: Answer<Result<u32, String>>) -> Result<(), ()> {
        answer.send(&Ok(0)).map_err(|_| ())
    }

    fn stay(&self, _: Pid) -> Result<(), ()> {
        Ok(())
    }

    fn departed(&self, _: Pid) -> Result<(), ()> {
        Ok(())
    }

    fn arrive(&self, guest: MovedGuest, answer: Answer<Result<(), String>>) -> Result<(), ()> {
        // An image from a peer is validated before use.
        let outcome = afield_image::Image::decode(&guest.image)
            .map(drop)
            .map_err(|error| error.to_string());
        answer.send(&outcome).map_err(|_| ())
    }

    fn prepare(&self, guest: MovedGuest, answer: Answer<Result<(), String>>) -> Result<(), ()> {
        self.arrive(guest, answer)
    }

    fn renew(&self, guest: MovedGuest, answer: Answer<Result<(), String>>) -> Result<(), ()> {
        self.arrive(guest, answer)
    }

    fn filled(&self, _: Pid, answer: Answer<Result<(), String>>) -> Result<(), ()> {
        answer.send(&Ok(())).map_err(|_| ())
    }

    fn complete(&self, _: Pid, answer: Answer<Result<(), String>>) -> Result<(), ()> {
        answer.send(&Ok(())).map_err(|_| ())
    }

    fn run(&self, _: Pid, answer: Answer<Result<(), String>>) -> Result<(), ()> {
        answer.send(&Ok(())).map_err(|_| ())
    }
}

impl Home for StubPeer {
    type Fault = ();

    fn fork(&self, _: Pid, _: u32, _: bool, answer: Answer<Result<Pid, Errno>>) -> Result<(), ()> {
        answer.send(&Ok(Pid::new(1))).map_err(|_| ())
    }

    fn children(&self, _: Pid) -> Result<Vec<Pid>, ()> {
        Ok(Vec::new())
    }

    fn unfork(&self, _: Pid, _: Pid) -> Result<(), ()> {
        Ok(())
    }

    fn exec(&self, _: Pid, _: u64, _: Vec<u8>, _: Vec<u8>) -> Result<(), ()> {
        Ok(())
    }

    fn name(&self, _: Pid, _: Vec<u8>) -> Result<(), ()> {
        Ok(())
    }

    fn check_program(&self, _: Pid, _: u64, _: u64) -> Result<(), ()> {
        Ok(())
    }

    fn listed(&self, _: Pid, _: Result<Listing, String>) -> Result<(), ()> {
        Ok(())
    }

    fn ports(&self, _: Pid, _: afield_link::ports::PortReport) -> Result<(), ()> {
        Ok(())
    }

    fn keep_stderr(&self, _: Pid) -> Result<(), ()> {
        Ok(())
    }

    fn deserted(&self, _: Pid) -> Result<(), ()> {
        Ok(())
    }

    fn set(&self, _: Pid, _: afield_link::control::Setting) -> Result<(), ()> {
        Ok(())
    }

    fn ignores(&self, _: Pid, _: u32, _: bool) -> Result<(), ()> {
        Ok(())
    }

    fn title(&self, _: Pid, _: Vec<u8>) -> Result<(), ()> {
        Ok(())
    }

    fn exit(&self, _: Pid, _: i32, _: Usage) -> Result<(), ()> {
        Ok(())
    }

    fn stop(&self, _: Pid, _: u32, _: bool) -> Result<(), ()> {
        Ok(())
    }

    fn needs_cpu(&self, _: Pid, _: afield_link::control::CpuNeed) -> Result<(), ()> {
        Ok(())
    }

    fn crashes(&self, _: Pid, _: u64) -> Result<(), ()> {
        Ok(())
    }

    fn unsupported(&self, _: Pid, _: u32, _: Errno) -> Result<(), ()> {
        Ok(())
    }
    fn refused(&self, _: Pid, _: u32, _: Errno, _: String) -> Result<(), ()> {
        Ok(())
    }

    fn notice(&self, _: Pid, _: String) -> Result<(), ()> {
        Ok(())
    }

    fn evict(&self, _: Pid, _: u64, _: Answer<Result<(), String>>) -> Result<(), ()> {
        Ok(())
    }

    fn vacate(&self, answer: Answer<u32>) -> Result<(), ()> {
        answer.send(&0).map_err(|_| ())
    }

    fn farewell(&self, _: String) -> Result<(), ()> {
        Ok(())
    }

    fn released(&self, _: u64) -> Result<(), ()> {
        Ok(())
    }

    fn ping(&self) -> Result<(), ()> {
        Ok(())
    }

    fn descriptors(&self, _: Pid, _: Vec<DescriptorChange>) -> Result<(), ()> {
        Ok(())
    }

    fn reap(&self, _: Pid, _: Pid) -> Result<(), ()> {
        Ok(())
    }

    fn maps(&self, _: Pid, _: u64) -> Result<(), ()> {
        Ok(())
    }

    fn opened(&self, _: Vec<u64>) -> Result<(), ()> {
        Ok(())
    }

    fn clocks(&self, _: Pid) -> Result<Option<[i64; 2]>, ()> {
        Ok(None)
    }

    fn is_linked(&self, _: u64, _: Vec<u8>) -> Result<bool, ()> {
        Ok(true)
    }

    fn path_of(&self, _: u64) -> Result<Option<Vec<u8>>, ()> {
        Ok(None)
    }

    fn downloads(&self, _: Vec<(u32, afield_link::downloads::Progress)>) -> Result<(), ()> {
        Ok(())
    }

    fn idle_jobs(&self, _: Vec<Pid>) -> Result<(), ()> {
        Ok(())
    }

    fn foreground(&self, _: Pid, _: Option<afield_link::contain::Foreground>) -> Result<(), ()> {
        Ok(())
    }

    fn shares_volume(&self, _: Pid, _: Vec<u8>, _: u64) -> Result<(), ()> {
        Ok(())
    }

    fn uses_directories(&self, _: Vec<(u64, Pid)>, _: bool) -> Result<(), ()> {
        Ok(())
    }

    fn receipts(&self, _: Vec<Target>, answer: Answer<Vec<Receipt>>) -> Result<(), ()> {
        answer.send(&Vec::new()).map_err(|_| ())
    }

    fn leftovers_changed(&self) -> Result<(), ()> {
        Ok(())
    }

    fn spooling(&self, _: bool) -> Result<(), ()> {
        Ok(())
    }

    fn opened_from_cache(&self, _: afield_link::outage::CachedOpens) -> Result<(), ()> {
        Ok(())
    }

    fn waits(&self, _: afield_link::outage::WaitingCall) -> Result<(), ()> {
        Ok(())
    }

    fn starves(&self, _: Pid) -> Result<(), ()> {
        Ok(())
    }
}

/// Fuzzes the RPCs between home and node by mutating valid messages. Each must be executed, be refused or end
/// the connection.
#[test]
fn control_calls() {
    use std::sync::Mutex;
    use std::sync::mpsc::{Sender, channel};

    struct Tap(Mutex<Sender<Vec<u8>>>);

    impl Connection for Tap {
        fn send(&self, message: &[u8]) -> Result<(), CallError> {
            let _ = self.0.lock().unwrap().send(message.to_vec());
            Ok(())
        }
    }

    let (tap, sent) = channel();
    let offers = [NODE_INTERFACE.offer(), HOME_INTERFACE.offer()];
    let imports = [&NODE_INTERFACE, &HOME_INTERFACE];
    let speaker = Endpoint::new(Tap(Mutex::new(tap)), &[], &imports, &offers).unwrap();
    let (node, home) = (
        NodeClient::new(speaker.remote(0)),
        HomeClient::new(speaker.remote(1)),
    );
    let started = node.begin_start(spawn(), Vec::new()).unwrap();
    let guest = MovedGuest {
        spawn: spawn(),
        closed_on_execve: vec![5],
        mapped: Vec::new(),
        ties: Vec::new(),
        sharers: vec![Pid::new(6)],
        locked: vec![5],
        sigchld_disposition: (false, 0),
        death_signal: false,
        image: vec![1, 0, 3, 0, 0, 0],
    };
    let arrived = node.begin_arrive(guest).unwrap();
    node.signal(Pid::new(5), vec![1; 128]).unwrap();
    node.kill(Pid::new(5)).unwrap();
    node.priority(Pid::new(5), -3).unwrap();
    node.ready(Pid::new(5), 6, 7, 8).unwrap();
    node.release(Pid::new(5)).unwrap();
    let forked = home.begin_fork(Pid::new(5), 17, false).unwrap();
    home.exec(Pid::new(5), 0, b"name".to_vec(), b"a\0b\0".to_vec())
        .unwrap();
    home.exit(Pid::new(5), 256, Usage::default()).unwrap();
    home.reap(Pid::new(4), Pid::new(5)).unwrap();
    home.stop(Pid::new(5), 19, true).unwrap();
    let held = [
        Some(Inherited::inode(9)),
        Some(Inherited::Held(8)),
        Some(Inherited::Device {
            name: "null".into(),
            flags: 0,
        }),
        None,
    ];
    let changes = held.map(|now| DescriptorChange {
        number: 300,
        target: now,
    });
    home.descriptors(Pid::new(5), changes.to_vec()).unwrap();
    let mut good: Vec<Vec<u8>> = sent.try_iter().collect();
    good.extend(envelopes());
    drop((started, arrived, forked));

    let asked = StubPeer::default();
    let fresh = || Endpoint::new(NullConnection, &imports, &imports, &offers).unwrap();
    let mut endpoint = fresh();
    let (mut executed, mut ended) = (0u64, 0u64);
    run(&good, |_: &mut Random, bytes| {
        let outcome = endpoint.receive(bytes).map(|execution| match execution {
            Some(execution) if execution.interface == 0 => dispatch_node(&asked, execution).is_ok(),
            Some(execution) => dispatch_home(&asked, execution).is_ok(),
            None => true,
        });
        if matches!(outcome, Ok(true)) {
            executed += 1;
        } else {
            // The connection would be closed.
            ended += 1;
            asked.starts.borrow_mut().clear();
            assert!(endpoint.is_idle());
            endpoint = fresh();
        }
    });
    assert!(executed > 100 && ended > 100, "{executed} {ended}");
}
