//! System calls for simulated machines: network namespaces and TUN devices.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::process::Command;

use rustix::thread::move_into_link_name_space;

use super::User;

/// Size of the `virtio_net_hdr` before each packet of a device from [`open_tun`].
pub const PACKET_HEADER_BYTES: usize = 10;

fn check(result: libc::c_int) -> io::Result<()> {
    match result {
        -1 => Err(io::Error::last_os_error()),
        _ => Ok(()),
    }
}

/// Moves the calling thread into a new network namespace, which lasts as long as the returned file.
pub fn unshare_network() -> io::Result<File> {
    // SAFETY: this flag affects neither memory nor the descriptor table.
    check(unsafe { libc::unshare(libc::CLONE_NEWNET) })?;
    File::open("/proc/thread-self/ns/net")
}

/// Makes `command` run in the namespace `network` and in the cgroups with these `cgroup.procs` files, and as
/// `user` if there is one.
pub fn confine(command: &mut Command, network: File, cgroups: Vec<File>, user: Option<User>) {
    let enter = move || {
        move_into_link_name_space(network.as_fd(), None)?;
        for cgroup in &cgroups {
            rustix::io::write(cgroup, b"0")?;
        }
        user.map_or(Ok(()), User::assume)
    };
    // SAFETY: the closure only makes system calls; it neither allocates nor locks.
    unsafe { command.pre_exec(enter) };
}

/// Creates a non-blocking TUN device in the calling thread's network namespace. Like a network card, it accepts
/// TCP segments of up to 64 KiB without checksums.
pub fn open_tun(name: &str) -> io::Result<File> {
    let device = File::options()
        .read(true)
        .write(true)
        .custom_flags(libc::O_NONBLOCK)
        .open("/dev/net/tun")?;
    // SAFETY: all zeros are a valid `ifreq`.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    for (slot, byte) in request.ifr_name[..libc::IFNAMSIZ - 1]
        .iter_mut()
        .zip(name.bytes())
    {
        *slot = byte as libc::c_char;
    }
    request.ifr_ifru.ifru_flags = (libc::IFF_TUN | libc::IFF_NO_PI | libc::IFF_VNET_HDR) as libc::c_short;
    // SAFETY: this ioctl takes an `ifreq`, and `request` outlives the call.
    check(unsafe { libc::ioctl(device.as_raw_fd(), libc::TUNSETIFF, &raw mut request) })?;
    let offloads = libc::c_ulong::from(libc::TUN_F_CSUM | libc::TUN_F_TSO4);
    // SAFETY: this ioctl takes its argument by value.
    check(unsafe { libc::ioctl(device.as_raw_fd(), libc::TUNSETOFFLOAD, offloads) })?;
    Ok(device)
}

/// Gives the calling thread the lowest real-time priority.
pub fn set_real_time() -> io::Result<()> {
    let parameters = libc::sched_param { sched_priority: 1 };
    // SAFETY: `parameters` outlives the call.
    check(unsafe { libc::sched_setscheduler(0, libc::SCHED_FIFO, &parameters) })
}
