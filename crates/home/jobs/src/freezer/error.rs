//! Why a job has not been frozen or thawed. The messages follow the name of the process.

use std::io;

use afield_linux::Pid;

use crate::ClusterError;

#[derive(Debug, thiserror::Error)]
pub enum FreezeError {
    #[error("there is no such process")]
    NoProcess,
    #[error("it is afield itself, and runs no program yet")]
    NoProgram,
    #[error("it is not frozen")]
    NotFrozen,
    #[error("it has ended or was thawed meanwhile")]
    Over,
    #[error("it is frozen together with process {0}; name that one")]
    PartOf(Pid),
    #[error("it has given way to another queued job (see `afield queue priority`)")]
    Preempted,
    #[error("its descendant {0}: {1}")]
    Descendant(Pid, Box<Self>),
    #[error("its memory: {0}")]
    Memory(io::Error),
    #[error("it was killed because its memory cannot be restored: {0}")]
    Killed(Box<Self>),
    #[error(transparent)]
    Cluster(ClusterError),
    #[error(transparent)]
    Image(#[from] afield_image::Error),
    #[error(transparent)]
    Directory(#[from] afield_checkpoint::Error),
    #[error(transparent)]
    File(#[from] afield_checkpoint::FileError),
    #[error(transparent)]
    Io(#[from] io::Error),
}
