//! Specifies how afield handles the system calls for System V IPC and POSIX message queues. These IPC objects
//! are visible only to the guests in one sandbox on a node.

use super::Class::{Event, Node};
use super::Interception::Notify;
use super::Restart::{Fails, NoHandler, Restart};
use super::{Handler, Row, call, nr};

const SHARED: &str = "shared among the guests of one sandbox";
const NAMED: &str = "continues at home if the key or name exists there";

pub(super) const ROWS: &[Row] = &[
    call(nr::SHMGET, Event(Notify))
        .handler(Handler::IpcKey)
        .note("continues at home if the key exists there; ids do not collide with home's segments"),
    call(nr::SHMAT, Node).note(SHARED),
    call(nr::SHMCTL, Node).note(SHARED),
    call(nr::SHMDT, Node).note(SHARED),
    call(nr::SEMGET, Event(Notify))
        .handler(Handler::IpcKey)
        .note(NAMED),
    call(nr::SEMOP, Node).interrupted(Fails).note(SHARED),
    call(nr::SEMCTL, Node).note(SHARED),
    call(nr::SEMTIMEDOP, Node).interrupted(Fails).note(SHARED),
    call(nr::MSGGET, Event(Notify))
        .handler(Handler::IpcKey)
        .note(NAMED),
    call(nr::MSGSND, Node).interrupted(NoHandler).note(SHARED),
    call(nr::MSGRCV, Node).interrupted(NoHandler).note(SHARED),
    call(nr::MSGCTL, Node).note(SHARED),
    call(nr::MQ_OPEN, Event(Notify))
        .handler(Handler::QueueAccess)
        .note(NAMED),
    call(nr::MQ_UNLINK, Event(Notify))
        .handler(Handler::QueueAccess)
        .note(NAMED),
    call(nr::MQ_TIMEDSEND, Node).interrupted(Restart).note(SHARED),
    call(nr::MQ_TIMEDRECEIVE, Node).interrupted(Restart).note(SHARED),
    call(nr::MQ_NOTIFY, Event(Notify))
        .handler(Handler::MessageQueue)
        .note(SHARED),
    call(nr::MQ_GETSETATTR, Node).note(SHARED),
];
