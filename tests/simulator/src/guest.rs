//! Runs a guest's script.

use std::rc::Rc;

use afield_abi::fuse::Opcode;
use afield_file_client::{CallKind, Client, StatCall};
use afield_linux::Errno;

use crate::home::Notice;
use crate::kernel::{File, Result, Thread};
use crate::node::Node;
use crate::oracle::Fact;
use crate::protocols::counted;
use crate::script::Call;

pub async fn run(node: Rc<Node>, thread: Rc<Thread>, script: Vec<Call>) {
    let mut open = None;
    for call in script.iter().take_while(|_| !thread.is_killed.get()) {
        let calls = match call {
            Call::Section(calls) => calls,
            call => std::slice::from_ref(call),
        };
        for call in calls {
            if step(&node, &thread, &mut open, call).await.is_none() {
                break;
            }
        }
    }

    thread.is_exiting.set(true);
    system_call(&node, &thread, &mut open, &Call::Close).await;
}

/// Returns `None` if the call fails.
async fn step(node: &Node, thread: &Rc<Thread>, open: &mut Option<File>, call: &Call) -> Option<()> {
    let token = match call {
        Call::Token(token) => token.clone(),
        Call::Increment => {
            let value = system_call(node, thread, open, &Call::Read(0, 1)).await?;
            system_call(node, thread, open, &Call::Write(0, 1, value + 1)).await?;
            counted(value)
        }
        _ => {
            if let Call::Open(..) = call {
                system_call(node, thread, open, &Call::Close).await;
            }
            return system_call(node, thread, open, call).await.map(drop);
        }
    };
    node.state.borrow_mut().tokens.push(token);
    Some(())
}

/// Returns the number in the first page that the call has read, or 0, unless it fails.
async fn system_call(node: &Node, thread: &Rc<Thread>, open: &mut Option<File>, call: &Call) -> Option<u32> {
    if open.is_none() && *call == Call::Close {
        return None;
    }
    thread.call.set(Some(match call {
        Call::Chmod(..) | Call::SetTime(..) | Call::Unlink(_) | Call::Rename(..) => CallKind::ChangesByPath,
        Call::Mkdir(_) => CallKind::MakesDirectory,
        _ => CallKind::Other,
    }));

    node.enter(thread, call);
    if let (Call::Unlock | Call::Share | Call::Close, Some(_)) = (call, &open) {
        node.unlock(thread);
    }
    let result = match execute(node, thread, open, call).await {
        // Linux would look the path up again, as a later call of the script may.
        Err(Errno::ESTALE) if call.has_path() => Err(Errno::EAGAIN),
        result => result,
    };
    if let (Call::Lock | Call::Share, Some(file), Ok(())) = (call, &open, result) {
        node.lock(thread, file.inode.number);
        // A read lock may overlap with others of its kind, so it counts only for this moment.
        (*call == Call::Share).then(|| node.unlock(thread));
    }

    let value = thread.seen.borrow().iter().find_map(|(_, fact, _)| match fact {
        Fact::Page(_, value) => Some(*value),
        _ => None,
    });
    node.leave(thread, call, result).await;
    result.ok().map(|()| value.unwrap_or(0))
}

async fn execute(node: &Node, thread: &Rc<Thread>, open: &mut Option<File>, call: &Call) -> Result<()> {
    let kernel = &node.kernel;
    let file = open.as_ref().ok_or(Errno::EBADF);
    let target = async |path: &Option<String>| match path {
        Some(path) => kernel.walk(thread, path).await,
        None => Ok(Rc::clone(&file?.inode)),
    };

    let wants_birth = matches!(call, Call::Statx(_));

    // On some nodes and for some guests, `stat` is intercepted.
    if kernel.event.get().is_multiple_of(2) {
        let place = match call {
            Call::Stat(path) | Call::Statx(path) => Some(kernel.parent(thread, path).await?),
            Call::Fstat => Some((Rc::clone(&file?.inode), "")),
            _ => None,
        };
        let answer = |call: StatCall<'_>| {
            let mut result = None;
            node.step(|client| result = client.status(call));
            result
        };
        if let Some(result) =
            place.and_then(|(from, name)| kernel.intercepted_stat(thread, (&from, name), wants_birth, answer))
        {
            return result;
        }
    }

    match *call {
        Call::Stat(ref path) | Call::Statx(ref path) => {
            kernel
                .stat(thread, &*kernel.walk(thread, path).await?, wants_birth)
                .await
        }
        Call::Access(ref path) => kernel.access(thread, &*kernel.walk(thread, path).await?).await,
        Call::List(ref path) => {
            let plus = !kernel.event.get().is_multiple_of(3);
            let directory = kernel.walk(thread, path).await?;
            let file = kernel
                .open_inode(thread, directory, libc::O_RDONLY | libc::O_DIRECTORY)
                .await?;
            node.resume(thread).await;
            kernel.list(thread, file, plus).await
        }
        Call::ReadLink(ref path) => kernel.read_link(thread, &*kernel.walk(thread, path).await?).await,
        Call::Open(ref path, flags) => kernel
            .open(thread, path, flags)
            .await
            .map(|file| *open = Some(file)),
        Call::Close => kernel.close(thread, open.take().ok_or(Errno::EBADF)?).await,
        Call::Fstat => kernel.stat(thread, &file?.inode, false).await,
        Call::Read(start, count) => kernel.read(thread, file?, start, count).await.map(drop),
        Call::Copy(ref path) => {
            let target = file?;
            let source = kernel.open(thread, path, libc::O_RDONLY).await?;
            node.resume(thread).await;
            let result = kernel.copy(thread, &source, target).await;
            kernel.close(thread, source).await.and(result)
        }
        Call::Write(start, count, tag) => kernel.write(thread, file?, (start, count, tag)).await,
        Call::Store(store) => {
            node.prepare_mapping(file?.inode.id).await;
            kernel.store(thread, file?, store).await
        }
        Call::Truncate(size) => kernel.truncate(thread, file?, size).await,
        Call::Sync => kernel.sync(thread, file?).await,
        Call::Lock => kernel.lock(thread, file?, libc::F_WRLCK).await,
        Call::Unlock => kernel.lock(thread, file?, libc::F_UNLCK).await,
        Call::Share => kernel.lock(thread, file?, libc::F_RDLCK).await,
        Call::FileSystem => {
            let figures = kernel.file_system(thread, file?).await?;
            node.see_free_space(thread, figures.blocks_free as usize);
            Ok(())
        }
        Call::Chmod(ref path, mode) => kernel.chmod(thread, &target(path).await?, mode).await,
        Call::SetTime(ref path, seconds) => {
            kernel
                .set_time(thread, &target(path).await?, seconds.into())
                .await
        }
        Call::Mkdir(ref path) if path.is_empty() => Err(Errno::EEXIST),
        Call::Mkdir(ref path) => kernel.mkdir(thread, path).await,
        Call::Rmdir(ref path) => kernel.remove(thread, path, Opcode::RemoveDirectory).await,
        Call::Unlink(ref path) => kernel.remove(thread, path, Opcode::Unlink).await,
        Call::Rename(ref from, ref to) => kernel.rename(thread, from, to).await,
        Call::Link(ref from, ref to) => kernel.link(thread, from, to).await,
        Call::Symlink(ref path, target) => kernel.symlink(thread, path, target).await,
        Call::Message => node.message(thread, None).await,
        Call::Watch(events) => {
            node.add_watch(events);
            node.message(thread, Some(Notice::Watch(events))).await
        }
        Call::Start(job) => {
            node.message(thread, Some(Notice::Start(job))).await?;
            node.start_job();
            if job.mounts() {
                node.step(Client::begin_mounts);
                thread.is_mounter.set(true);
                let found = kernel.walk(thread, &job.directory()).await;
                thread.is_mounter.set(false);
                node.step(Client::handle_mounted);
                found?;
            }
            Ok(())
        }
        Call::Section(_) | Call::Increment | Call::Token(_) => panic!("{call:?} is not a system call"),
    }
}
