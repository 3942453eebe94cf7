//! Executes the calls of the simulator's process at home, one per line. It is a process of its own because the file
//! service tells its own changes from others' by pid.

use std::fs::{self, File, FileTimes, Permissions};
use std::io::{self, BufRead};
use std::os::unix::fs::{FileExt, PermissionsExt, symlink};
use std::time::{Duration, SystemTime};

use afield_simulator::{page_bytes, pages, set_page_bytes};
use rustix::fs::{FlockOperation, Mode, OFlags};

/// Adds one to the number in a file's first page, and returns the old value.
fn increment(file: &File) -> io::Result<u32> {
    let mut bytes = [0; 4];
    if file.metadata()?.len() > 0 {
        file.read_exact_at(&mut bytes, 0)?;
    }
    let value = u32::from_ne_bytes(bytes);
    file.write_all_at(&pages(value + 1, 1), 0).map(|()| value)
}

fn lock_records(file: Option<&File>, operation: FlockOperation) -> io::Result<()> {
    Ok(rustix::fs::fcntl_lock(
        file.ok_or(io::ErrorKind::NotFound)?,
        operation,
    )?)
}

fn execute(open: &mut Option<File>, words: &[&str]) -> io::Result<u32> {
    let number = |word: &str| word.parse::<u32>().expect("a number");
    let bytes = |word: &str| u64::from(number(word)) * page_bytes() as u64;
    let open_path = |path: &str, flags: u32| {
        let flags = OFlags::from_bits_retain(flags) | OFlags::NOFOLLOW;
        io::Result::Ok(File::from(rustix::fs::open(
            path,
            flags,
            Mode::from_raw_mode(0o600),
        )?))
    };
    let target = |path: &str| match (path, &*open) {
        ("-", Some(file)) => file.try_clone(),
        _ => open_path(path, 0),
    };

    let result = match *words {
        // Closing a duplicate would release the record locks.
        ["increment"] => return increment(open.as_ref().ok_or(io::ErrorKind::NotFound)?),
        ["lock"] => target("-")?.try_lock().map_err(io::Error::from),
        ["unlock"] => target("-")?.unlock(),
        ["lock-records"] => lock_records(open.as_ref(), FlockOperation::NonBlockingLockExclusive),
        ["unlock-records"] => lock_records(open.as_ref(), FlockOperation::Unlock),
        ["cd", path] => std::env::set_current_dir(path),
        ["open", path, flags] => open_path(path, number(flags)).map(|file| *open = Some(file)),
        ["close"] => open.take().map(drop).ok_or(io::ErrorKind::NotFound.into()),
        ["write", start, count, tag] => {
            target("-")?.write_all_at(&pages(number(tag), number(count) as usize), bytes(start))
        }
        ["store", value, ref offsets @ ..] => {
            let (file, byte) = (target("-")?, [number(value) as u8]);
            offsets
                .iter()
                .try_for_each(|offset| file.write_all_at(&byte, number(offset).into()))
        }
        ["truncate", size] => target("-")?.set_len(bytes(size)),
        ["chmod", path, mode] => target(path)?.set_permissions(Permissions::from_mode(number(mode))),
        ["time", path, seconds] => {
            let time = SystemTime::UNIX_EPOCH + Duration::from_secs(number(seconds).into());
            target(path)?.set_times(FileTimes::new().set_modified(time))
        }
        ["mkdir", path] => fs::create_dir(path),
        ["rmdir", path] => fs::remove_dir(path),
        ["unlink", path] => fs::remove_file(path),
        ["rename", from, to] => fs::rename(from, to),
        ["link", from, to] => fs::hard_link(from, to),
        ["symlink", path, target] => symlink(target, path),
        _ => panic!("unknown call {words:?}"),
    };
    result.map(|()| 0)
}

fn main() -> io::Result<()> {
    let size = std::env::args().nth(1).expect("the page size");
    set_page_bytes(size.parse().expect("a number"));

    let mut open = None;
    for line in io::stdin().lock().lines() {
        let line = line?;
        let words: Vec<&str> = line.split('\t').collect();
        match execute(&mut open, &words) {
            Ok(value) => println!("{value}"),
            Err(_) => println!("failed"),
        }
    }
    Ok(())
}
