//! The rows in which large data stays on the node. With ssh, the same commands run natively there.

use std::fs;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpListener;
use std::process::Command;
use std::time::{Duration, Instant};

use afield_proto::print_notice;
use rustix::event::{PollFd, PollFlags};

use super::Figure;
use super::setup::{Laptop, Network, SHARED, Tool, compare};
use crate::cluster::output_of;
use crate::delay::poll_until;
use crate::figure::median;
use crate::testbed::run;
use crate::{Failure, repeat};

const VOLUME: &str = "--node-volume volume";

const MODULES: u64 = 40;
const FILES: u64 = 10_000;
const COMMITS: u64 = 2000;
const DOWNLOAD_BYTES: u64 = 1_000_000_000;
const MODEL_BYTES: u64 = 2_000_000_000;

/// The number of runs that are measured after a first one.
const RUNS: u32 = 3;

const CLIENT_TIME_MAX: Duration = Duration::from_secs(30);

/// Runs `command`. Returns its time in milliseconds, and the bytes that have crossed the link.
fn cost(laptop: &Laptop, mut command: Command) -> Result<[f64; 2], Failure> {
    let (seconds, usage) = laptop.testbed.account(|| run(&mut command, None))?;
    Ok([
        seconds * 1e3,
        (usage.bytes_to_nodes + usage.bytes_from_nodes) as f64,
    ])
}

/// Returns a command that runs `script` on the node, with the current `files` of home.
fn with_files(
    laptop: &Laptop,
    tool: Tool,
    files: &str,
    options: &str,
    script: &str,
) -> Result<Command, Failure> {
    if tool == Tool::Afield {
        return laptop.on_node(tool, options, script);
    }

    let copy = format!("rsync -a -e 'ssh {SHARED}' {files} \"box:$PWD/../copy\"");
    let mut command = laptop.at_home(&format!("{copy} && {} \"cd ~/copy && $1\"", tool.prefix()))?;
    command.arg(script);
    Ok(command)
}

pub fn cargo(laptop: &Laptop) -> Result<Vec<Figure>, Failure> {
    let (source, mut library) = (laptop.work.join("src"), String::new());
    laptop.as_user(|| fs::create_dir_all(&source))?;
    fs::write(
        laptop.work.join("Cargo.toml"),
        "[package]\nname = \"edited\"\nversion = \"0.1.0\"\nedition = \"2021\"\n[workspace]\n",
    )?;
    let edit = |module: u64| {
        let text = format!(
            "pub fn digits() -> std::collections::BTreeSet<char> {{ {}u32.to_string().chars().collect() }}\n\
             #[test] fn has_digits() {{ assert!(!digits().is_empty()) }}\n",
            fastrand::u32(..)
        );
        laptop.as_user(|| fs::write(source.join(format!("m{module}.rs")), text))
    };
    for module in 0..laptop.scaled(MODULES) {
        edit(module)?;
        library += &format!("pub mod m{module};\n");
    }
    fs::write(source.join("lib.rs"), library)?;

    // Both tools use the same compiler, without the user's wrappers and settings.
    let toolchain = output_of(laptop.at_home("rustc --print sysroot")?)?;
    let script = format!(
        "exec env -i PATH='{toolchain}/bin:/usr/bin:/bin' CARGO_HOME=\"$PWD/target/home\" cargo test -q --offline"
    );
    let [time, bytes] = compare(|tool| {
        let test = || {
            with_files(
                laptop,
                tool,
                "--checksum Cargo.toml src",
                "--node-volume target",
                &script,
            )
        };
        laptop.prepare(&mut test()?)?;
        laptop.set_network(Network::WIFI)?;

        let runs = repeat(1 + RUNS, || {
            edit(0)?;
            cost(laptop, test()?)
        })?;
        Ok([0, 1].map(|index| median(runs[1..].iter().map(|run| run[index]).collect())))
    })?;
    Ok(vec![
        Figure::new("edit and `cargo test`", "ms", time),
        Figure::new("on the link", "kB", bytes.map(|bytes| bytes / 1e3)),
    ])
}

/// Times `work` on the node's own clock, in an empty directory of a volume. `../input` is a copy of home's `input`.
fn time_in_volume(laptop: &Laptop, what: String, work: &str) -> Result<Vec<Figure>, Failure> {
    let script = format!(
        "cd volume && rm -rf new && mkdir new && cd new && LC_ALL=C TIMEFORMAT=%R bash -c 'time {work} 2>&3' 3>&2 2>&1"
    );
    let [time] = compare(|tool| {
        laptop.prepare(&mut with_files(
            laptop,
            tool,
            "input",
            VOLUME,
            "mkdir -p volume && cp input volume",
        )?)?;
        laptop.set_network(Network::WIFI)?;

        let runs = repeat(1 + RUNS, || {
            let seconds = output_of(laptop.on_node(tool, VOLUME, &script)?)?;
            seconds.parse::<f64>().map_err(Failure::workload_command)
        })?;
        Ok([median(runs[1..].to_vec()) * 1e3])
    })?;
    Ok(vec![Figure::new(what, "ms", time)])
}

pub fn unpack(laptop: &Laptop) -> Result<Vec<Figure>, Failure> {
    let count = laptop.scaled(FILES);
    laptop.as_user(|| {
        for number in 0..count {
            let directory = laptop.work.join(format!("tree/{}", number / 50));
            fs::create_dir_all(&directory)?;
            fs::write(
                directory.join(number.to_string()),
                format!("{number:>9}\n").repeat(300),
            )?;
        }
        Ok(())
    })?;
    laptop.run("tar cf input tree && rm -r tree")?;
    time_in_volume(laptop, format!("unpacking {count} files"), "tar xf ../input")
}

pub fn sqlite(laptop: &Laptop) -> Result<Vec<Figure>, Failure> {
    let count = laptop.scaled(COMMITS);
    let inserts = "insert into t values (random());\n".repeat(count as usize);
    fs::write(
        laptop.work.join("input"),
        format!("create table t (n);\n{inserts}"),
    )?;
    time_in_volume(laptop, format!("{count} commits"), "sqlite3 -bail db <../input")
}

/// Answers one HTTP request with `bytes` random bytes.
fn serve(listener: &TcpListener, bytes: u64) -> io::Result<()> {
    if !poll_until(
        &mut [PollFd::new(listener, PollFlags::IN)],
        Some(Instant::now() + CLIENT_TIME_MAX),
    )? {
        return Err(io::Error::other("no client has connected"));
    }
    let (mut client, _) = listener.accept()?;
    client.set_read_timeout(Some(CLIENT_TIME_MAX))?;
    client.set_write_timeout(Some(CLIENT_TIME_MAX))?;
    for line in BufReader::new(&client).lines() {
        if line?.is_empty() {
            break;
        }
    }

    write!(client, "HTTP/1.0 200 OK\r\nContent-Length: {bytes}\r\n\r\n")?;
    io::copy(&mut fs::File::open("/dev/urandom")?.take(bytes), &mut client).map(drop)
}

fn transfer_figures(what: &str, bytes: u64, [time, carried]: [[f64; 2]; 2]) -> Vec<Figure> {
    vec![
        Figure::new(format!("{what} {} MB", bytes / 1_000_000), "ms", time),
        Figure::new(
            "on the link",
            "% of the file",
            carried.map(|carried| 100.0 * carried / bytes as f64),
        ),
    ]
}

pub fn download(laptop: &Laptop) -> Result<Vec<Figure>, Failure> {
    let (server, bytes) = (&laptop.server, laptop.scaled(DOWNLOAD_BYTES));
    let listener = server.in_network(|| TcpListener::bind((server.address, 0)))?;
    let options = format!("{VOLUME} --node-network");
    let script = format!(
        "exec curl -q -sSf --noproxy '*' -o volume/download http://{}/",
        listener.local_addr()?
    );

    let costs = compare(|tool| {
        run(
            &mut laptop.on_node(tool, &options, "mkdir -p volume && curl --version")?,
            None,
        )?;
        let measured = std::thread::scope(|threads| {
            threads.spawn(|| {
                serve(&listener, bytes)
                    .unwrap_or_else(|error| print_notice(format!("the simulated server: {error}")))
            });
            cost(laptop, laptop.on_node(tool, &options, &script)?)
        })?;
        run(&mut laptop.on_node(tool, &options, "rm volume/download")?, None)?;
        Ok(measured)
    })?;
    Ok(transfer_figures("downloading", bytes, costs))
}

pub fn model(laptop: &Laptop) -> Result<Vec<Figure>, Failure> {
    let bytes = laptop.scaled(MODEL_BYTES);
    laptop.create_random("model", bytes)?;
    // Home does not keep the hashes of a file that has just changed.
    std::thread::sleep(Duration::from_secs(3));

    let costs = compare(|tool| {
        let read = || with_files(laptop, tool, "model", "", "exec dd if=model of=/dev/null bs=1M");
        laptop.set_network(Network::GIGABIT)?;
        run(&mut read()?, None)?;

        laptop.stop_both_sides()?;
        laptop.set_network(Network::WIFI)?;
        cost(laptop, read()?)
    })?;
    laptop.run("rm model ../copy/model")?;
    Ok(transfer_figures("second read of", bytes, costs))
}
