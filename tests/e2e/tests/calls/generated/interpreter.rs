//! The connection to `programs/interpreter.c`, which runs at home for the whole test.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::time::Duration;

use afield_abi::syscalls;
use afield_e2e::{Arena, Job, Running};

/// The result of a step that was never finished.
pub const MISSING: &str = "missing";

/// Returns the name of a step's call or other operation.
pub fn operation(step: &str) -> &str {
    step.split(' ').nth(1).unwrap_or_default()
}

pub struct Interpreter {
    process: Running,
    link: BufReader<UnixStream>,
}

impl Interpreter {
    pub fn start(arena: &Arena, timeout: Duration) -> Self {
        arena.install_program("interpreter");
        let path = arena.work().join("interpreter");
        let listener = UnixListener::bind(&path).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o666)).unwrap();

        let mut job = Job::new(timeout);
        job.arguments = vec![
            arena.bin().join("interpreter").into(),
            "serve".into(),
            path.clone().into(),
            arena.bin().join("afield").into(),
            arena.node_address().into(),
        ];
        let process = arena.start(&job);
        let link = BufReader::new(listener.accept().unwrap().0);
        fs::remove_file(path).unwrap();
        Self { process, link }
    }

    /// Returns the result of each step.
    pub fn run(&mut self, mode: &str, steps: &[String]) -> Vec<String> {
        let numbered = steps.iter().map(|step| match syscalls::named(operation(step)) {
            Some(row) => step.replacen(&format!(" {}", row.name), &format!(" {}", row.number), 1),
            None => step.clone(),
        });
        let request = format!("{mode}\n{}\0", numbered.collect::<Vec<_>>().join("\n"));
        self.link.get_mut().write_all(request.as_bytes()).unwrap();

        let mut reply = Vec::new();
        self.link.read_until(0, &mut reply).unwrap();
        assert_eq!(reply.pop(), Some(0), "the interpreter has ended");

        let mut results = vec![MISSING.to_owned(); steps.len()];
        for line in String::from_utf8_lossy(&reply).lines() {
            match line
                .split_once(' ')
                .map(|(index, result)| (index.parse::<usize>(), result))
            {
                Some((Ok(index), result)) => result.clone_into(&mut results[index]),
                _ => eprintln!("{mode}: {line}"),
            }
        }
        results
    }

    pub fn stop(self) {
        drop(self.link);
        self.process.wait().expect_exit(0);
    }
}
