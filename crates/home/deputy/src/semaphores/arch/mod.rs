//! The interpreter for this architecture.

#[cfg(target_arch = "aarch64")]
mod aarch64;
#[cfg(target_arch = "x86_64")]
mod x86_64;

#[cfg(target_arch = "aarch64")]
pub(super) use self::aarch64::Interpreter;
#[cfg(target_arch = "x86_64")]
pub(super) use self::x86_64::Interpreter;

#[cfg(test)]
fn test_semaphore() -> super::Semaphore {
    use std::os::fd::AsFd;

    let file = rustix::fs::memfd_create("semaphore", rustix::fs::MemfdFlags::CLOEXEC).unwrap();
    rustix::fs::ftruncate(&file, afield_abi::semaphore::BYTES).unwrap();
    super::Semaphore::map(file.as_fd()).unwrap()
}
