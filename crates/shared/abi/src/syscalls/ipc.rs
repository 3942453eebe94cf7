//! Specifies how afield handles the system calls for System V IPC and POSIX message queues. These IPC objects
//! are visible only to the guests in one sandbox on a node. A rerun would not undo changes to them, so the calls
//! that find or control an object are intercepted, and end the job's predictions.

use super::Class::{Event, Node};
use super::Interception::Notify;
use super::Restart::{Fails, NoHandler, Restart};
use super::{Handler, Row, call, nr};

const SHARED: &str = "shared among the guests of one sandbox";

pub(super) const ROWS: &[Row] = &[
    call(nr::SHMGET, Event(Notify))
        .handler(Handler::Segment)
        .note("shared among the guests of one sandbox; ids do not collide with home's segments"),
    call(nr::SHMAT, Event(Notify)).note(SHARED),
    call(nr::SHMCTL, Event(Notify)).note(SHARED),
    call(nr::SHMDT, Node).note(SHARED),
    call(nr::SEMGET, Event(Notify)).note(SHARED),
    call(nr::SEMOP, Node).interrupted(Fails).note(SHARED),
    call(nr::SEMCTL, Event(Notify)).note(SHARED),
    call(nr::SEMTIMEDOP, Node).interrupted(Fails).note(SHARED),
    call(nr::MSGGET, Event(Notify)).note(SHARED),
    call(nr::MSGSND, Node).interrupted(NoHandler).note(SHARED),
    call(nr::MSGRCV, Node).interrupted(NoHandler).note(SHARED),
    call(nr::MSGCTL, Event(Notify)).note(SHARED),
    call(nr::MQ_OPEN, Event(Notify))
        .handler(Handler::QueueAccess)
        .note(SHARED),
    call(nr::MQ_UNLINK, Event(Notify))
        .handler(Handler::QueueAccess)
        .note(SHARED),
    call(nr::MQ_TIMEDSEND, Node).interrupted(Restart).note(SHARED),
    call(nr::MQ_TIMEDRECEIVE, Node).interrupted(Restart).note(SHARED),
    call(nr::MQ_NOTIFY, Event(Notify))
        .handler(Handler::MessageQueue)
        .note(SHARED),
    call(nr::MQ_GETSETATTR, Node).note(SHARED),
];
