//! Swaps a stopped guest's memory out to home's disk and back.
//!
//! The guest's other state is checkpointed once beforehand, as for a migration, because taking a checkpoint
//! needs its memory. Later, either home sends the memory back, or the guest migrates using that checkpoint.

use afield_image::{Image, Swap};
use afield_link::migration::{MovedGuest, Refusal, SwapStep};
use afield_rpc::Answer;
use afield_sync::mpsc::Receiver;
use afield_trace::Supervisor as _;

use super::{Moves, Step, departure, reply, sharing};

/// Swaps a guest's memory out to home's disk and back, following home's commands. Returns when the guest
/// resumes or is gone. The reply to the initial [`SwapStep::Save`] is sent through `answer`.
pub(super) fn serve(
    moves: &Moves,
    (guest, image): (&MovedGuest, &Image),
    steps: &Receiver<Step>,
    answer: Answer<Result<(), String>>,
) {
    let (supervisor, pid) = (&moves.supervisor, guest.spawn.pid);
    let Some(leader) = supervisor.context.guests.leader_of(pid) else {
        return reply(answer, &Err("it has ended".to_owned()));
    };
    let swap = Swap::new(leader, image);
    let mut pages = match swap.pages_to_save() {
        Ok(pages) => pages,
        Err(error) => {
            departure::stay(moves, pid);
            return reply(answer, &Err(Refusal::from(error).why));
        }
    };
    reply(answer, &Ok(()));
    let given: Vec<u32> = guest.spawn.descriptors.iter().map(|open| open.number).collect();
    let (mut piece, mut filled, mut is_released) = (Vec::new(), Ok(()), false);
    for step in steps {
        match step {
            Step::Pages(answer) => reply(
                answer,
                &departure::send(&supervisor.context, pid, &mut pages, &mut piece),
            ),
            Step::Swap(SwapStep::Release, answer) => {
                is_released = true;
                let swap = swap.clone();
                let released = supervisor
                    .tracer
                    .run(move |tracer| tracer.migrations.release_memory(pid, &swap));
                reply(answer, &released.and_then(|result| result).map_err(String::from));
            }
            Step::Fill(piece) => {
                let fill = |()| {
                    swap.filler()
                        .fill(&piece)
                        .map_err(|error| format!("writing its memory: {error}"))
                };
                filled = filled.and_then(fill);
            }
            Step::Filled(answer) => reply(answer, &std::mem::replace(&mut filled, Ok(()))),
            Step::Swap(SwapStep::Resume, answer) => {
                departure::stay(moves, pid);
                return reply(answer, &Ok(()));
            }
            Step::Depart(answer) => {
                let rewound = swap.resident_pages().map(|resident| pages = resident);
                reply(answer, &rewound.map(|()| guest.clone()).map_err(Refusal::from));
            }
            Step::Shared(group, answer) => {
                reply(
                    answer,
                    &sharing::describe(
                        &supervisor.context,
                        &supervisor.tree,
                        pid,
                        &group,
                        image,
                        &given,
                        &mut pages,
                    ),
                );
            }
            Step::Stay if !is_released => return departure::stay(moves, pid),
            Step::Departed => return departure::end(&supervisor.context, &supervisor.tracer, pid),
            other => other.refuse("it is frozen to disk"),
        }
    }
    // Home has given the guest up, and it must never run without its memory.
    supervisor.kill(pid);
}
