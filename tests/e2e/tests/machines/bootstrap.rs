//! Bootstrapping nodes through a real ssh server on which afield is not installed.

use std::fs;
use std::net::TcpStream;
use std::time::Duration;

use afield_e2e::{Arena, Ended, Mode, Outcome, Running, free_address, modes, require, rounds, script, until};

/// A test fixture with an OpenSSH server.
struct Site {
    arena: Arena,
    server: Running,
    url: String,
}

modes! {
    copied_once [local]: |mode| by_ssh(mode, copied);
    several_at_once [local]: |mode| by_ssh(mode, together);
    bootstrap_failures_are_explained [local]: |mode| by_ssh(mode, bootstrap_errors);
    questions_on_a_terminal [local]: |mode| by_ssh(mode, asked);
    no_empty_password_is_sent [local]: |mode| by_ssh(mode, |site| site.check(script!("bootstrap/jump_host.sh")));
    only_allocated_gpus_are_lent [local]: |mode| by_ssh(mode, |site| site.check(script!("bootstrap/allocated_gpus.sh")));
    connection_cut [local]: |mode| by_ssh(mode, cut);
    a_rejected_login_is_not_repeated [local]: |mode| by_ssh(mode, rejected);
    grace_period_is_shown [local]: |mode| by_ssh(mode, |site| site.check(script!("bootstrap/grace.sh")));
    a_job_survives_a_cleared_cache_and_other_login_machines [local]: |mode| by_ssh(mode, |site| site.check(script!("bootstrap/housekeeping.sh")));
    node_killed [local]: |mode| by_ssh(mode, killed);
}

#[test]
fn a_session_outlasts_a_break() {
    take_break("outlasts");
}

#[test]
fn a_contained_session_outlasts_a_break() {
    take_break("outlasts --contain");
}

#[test]
fn a_resting_session_logs_in_only_for_a_job() {
    take_break("reconnects");
}

#[test]
fn a_break_has_limits() {
    take_break("ends");
}

fn take_break(scenario: &str) {
    let site = Site::open(Mode::EMBEDDED, None);
    site.check(&format!("{}\n{scenario}", script!("bootstrap/breaks.sh")));
    site.close();
}

#[test]
fn a_session_follows_the_ssh_agent() {
    follow_agents("ssh_agents");
}

#[test]
fn a_new_ssh_agent_is_tried_after_the_login_under_way() {
    follow_agents("during_rejected_login");
}

#[test]
fn a_job_waits_for_the_login_with_an_earlier_ssh_agent() {
    follow_agents("during_second_choice");
}

#[test]
fn a_barred_reconnection_does_not_use_up_a_new_ssh_agent() {
    follow_agents("before_barred_attempt");
}

fn follow_agents(scenario: &str) {
    require(&["ssh-agent", "ssh-add"]);
    follow(scenario);
}

#[test]
fn a_session_follows_the_ssh_configuration() {
    follow("routes");
}

#[test]
fn stop_reaches_the_former_machine_of_a_name() {
    follow("former_machine");
}

#[test]
fn a_shutdown_that_ends_ssh_lets_daemons_save() {
    follow("idle_at_shutdown");
}

#[test]
fn a_shutdown_lets_daemons_save_whose_deputy_is_slow() {
    follow("idle_at_shutdown slow");
}

#[test]
fn work_outlasts_a_shutdown_that_ends_ssh() {
    follow("working_at_shutdown ssh");
}

#[test]
fn work_outlasts_a_shutdown_that_has_yet_to_end_ssh() {
    follow("working_at_shutdown none");
}

#[test]
fn a_lost_link_keeps_no_disk_busy() {
    follow("disks");
}

#[test]
fn users_of_a_domain_reach_ssh() {
    follow("domain_users");
}

fn follow(scenario: &str) {
    let site = Site::open(Mode::EMBEDDED, None);
    site.check(&format!("{}\n{scenario}", script!("bootstrap/following.sh")));
    site.close();
}

#[test]
fn a_quiet_login_shows_its_link_and_questions() {
    by_ssh(Mode::EMBEDDED, gated);
}

fn by_ssh(mode: Mode, test: fn(&Site)) {
    let site = Site::open(mode, None);
    test(&site);
    site.close();
}

/// Script that configures an sshd for key logins by its own user, and a matching `ssh` wrapper.
const SERVER: &str = script!("bootstrap/server.sh");

impl Site {
    /// Starts the test's sshd. If a `setup` script is given, sshd runs in new namespaces that this script
    /// prepares.
    fn open(mode: Mode, setup: Option<&str>) -> Self {
        let server = "/usr/sbin/sshd";
        require(&["ssh", "ssh-keygen", server]);
        let by_root = mode.is_root();
        if by_root {
            // sshd requires this directory, which its package normally creates.
            let _ = fs::create_dir("/run/sshd");
        }
        let mut arena = Arena::new(mode);
        // Logging in again is slow.
        arena.set_grace("30");
        let address = free_address();
        let (host, port) = address.split_once(':').unwrap();
        arena.prepare(&format!("HOST={host} PORT={port}\n{SERVER}"));
        let log = format!("{}/sshd.log", arena.work().display());
        let mut job = arena.afield(&[]);
        job.arguments = match setup {
            None => [server, "-D", "-E", &log, "-f", "sshd_config"]
                .map(Into::into)
                .to_vec(),
            Some(setup) => {
                // Drop the capabilities needed for the setup, so that the server and its logins lack them.
                let script = format!(
                    "BIN={} ; {setup} && exec setpriv {} {server} -D -e -f sshd_config",
                    arena.bin().display(),
                    if by_root {
                        "--no-new-privs"
                    } else {
                        "--ambient-caps=-all --inh-caps=-all"
                    }
                );
                let namespaces = if by_root { "-m" } else { "-cm" };
                let words = ["unshare", namespaces, "--keep-caps", "sh", "-c", &script];
                words.map(Into::into).to_vec()
            }
        };
        job.timeout = Duration::from_mins(10);
        let server = arena.start(&job);
        until("the server to listen", || {
            assert!(
                server.is_alive(),
                "sshd has ended: {:?}",
                fs::read_to_string(&log)
            );
            TcpStream::connect(&address).ok()
        });
        Self {
            url: format!("ssh://{address}"),
            arena,
            server,
        }
    }

    fn job(&self, command: &[&str]) -> afield_e2e::Job {
        let mut words = vec!["run", "--on", self.url.as_str(), "--"];
        words.extend(command);
        let mut job = self.arena.afield(&words);
        let path = format!("{}:/usr/bin:/bin:/usr/sbin:/sbin", self.arena.work().display());
        job.environment.push(("PATH".into(), path.into()));
        job
    }

    fn run(&self, script: &str) -> Outcome {
        self.arena.run(&self.job(&["sh", "-c", script]))
    }

    /// Returns a shell script at home, with afield in `PATH` and the server's address in `URL`.
    fn script(&self, script: &str) -> afield_e2e::Job {
        let mut job = self.job(&[]);
        let script = format!(
            "PATH={}:$PATH URL={}\n{script}",
            self.arena.bin().display(),
            self.url
        );
        job.arguments = ["bash", "-c", &script].map(Into::into).to_vec();
        job.timeout = Duration::from_mins(3);
        job
    }

    fn check(&self, script: &str) {
        self.arena.run(&self.script(script)).expect_exit(0);
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.arena.work().join(name), text).unwrap();
    }

    fn agent_stop(&self) {
        let mut stop = self.arena.afield(&["agent", "stop"]);
        stop.environment = self.job(&[]).environment;
        self.arena.run(&stop).expect_exit(0);
    }

    fn close(mut self) {
        self.agent_stop();
        expect_no_node(&self);
        let pid = rustix::process::Pid::from_raw(self.server.pid()).unwrap();
        rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
        self.server.wait();
        self.arena.expect_clean();
    }
}

fn copies(site: &Site) -> Vec<(String, u64)> {
    let folder = site.arena.work().join("cache/afield");
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let mut found: Vec<_> = entries
        .filter(|entry| entry.metadata().unwrap().is_file())
        .map(|entry| {
            let modified = entry.metadata().unwrap().modified().unwrap();
            let since = modified
                .duration_since(std::time::SystemTime::UNIX_EPOCH)
                .unwrap();
            (entry.file_name().into_string().unwrap(), since.as_nanos() as u64)
        })
        .collect();
    found.sort();
    found
}

fn copied(site: &Site) {
    let outcome = site.run("echo $$; pwd; seq 1 100000 | tail -n 1; cat config | head -n 1; exit 7");
    outcome.expect_exit(7);
    let output = outcome.output();
    assert!(
        output.contains(site.arena.work().to_str().unwrap()) && output.contains("100000\nIdentityFile"),
        "{output}"
    );
    let first = copies(site);
    assert_eq!(first.len(), 1, "{first:?}");
    site.agent_stop();
    site.run("exit 8").expect_exit(8);
    assert_eq!(copies(site), first, "it was copied again");
    // A corrupted copy is replaced.
    site.agent_stop();
    expect_no_node(site);
    let path = site.arena.work().join("cache/afield").join(&first[0].0);
    let mut bytes = fs::read(&path).unwrap();
    bytes.truncate(1000);
    // Writing to it could fail with `ETXTBSY`: an exiting daemon loses its command line before its executable.
    fs::remove_file(&path).unwrap();
    fs::write(&path, bytes).unwrap();
    // An unused copy of another version is removed.
    let other = site.arena.work().join(format!("cache/afield/node-{:064}", 0));
    fs::write(&other, "").unwrap();
    site.run("exit 9").expect_exit(9);
    assert_eq!(copies(site).len(), 1);
    assert!(!other.exists());
}

/// As after `podman stop`: the command ends, and fails from then on.
#[test]
#[ignore = "long run"]
fn a_waiting_job_shows_why_the_command_fails() {
    let mut arena = Arena::new(Mode::EMBEDDED);
    arena.set_grace("60");
    let work = arena.work().display().to_string();
    let shell = format!("cd {work}; ! cat stopped || exit; echo $$ > bridge; XDG_CACHE_HOME={work} exec sh");
    let config = format!("[node.box]\noptions = 'priority=normal'\ncommand = ['sh', '-c', '{shell}']\n");
    arena.write("config.toml", config);

    let mut job = afield_e2e::Job::new(Duration::from_mins(1));
    let script = r#"
        $0 --config config.toml run --on box sh -c 'touch begun; exec sleep 100' 2> said & job=$!
        await test -e begun
        echo 'box is not running' > stopped; kill -KILL $(cat bridge)
        await grep -q 'box is not running.*ends the job' said
        rm stopped
        await grep -q 'in contact again' said
        kill $job; wait $job; $0 agent stop --force"#;
    job.arguments = ["sh", "-c", script].map(Into::into).to_vec();
    job.arguments.push(arena.afield(&[]).arguments.remove(0));

    arena.run(&job).expect_exit(0);
    arena.expect_clean();
}

/// afield can start one or more nodes through any configured command that provides a shell, not only through
/// ssh.
#[test]
#[ignore = "long run"]
fn commands_that_give_a_shell() {
    let mut arena = Arena::new(Mode::EMBEDDED);
    // Use an absolute path: the agent has a different working directory.
    let shell = format!(
        "export XDG_CACHE_HOME={}/cache$AFIELD_INSTANCE; mkdir -p $XDG_CACHE_HOME; printf 'prompt> '; exec sh",
        arena.work().display()
    );
    fs::write(
        arena.work().join("config.toml"),
        format!(
            "[node.many]\noptions = 'priority=normal'\ncommand = [\"sh\", \"-c\", \"{shell}\"]\ncount = 2\nidle_seconds = 1\n\
             [node.none]\ncommand = [\"sh\", \"-c\", \"echo no such box; exit 1\"]\n"
        ),
    )
    .unwrap();
    let job = |on: &str, script: &str| {
        arena.afield(&[
            "--config",
            "config.toml",
            "run",
            "--on",
            on,
            "--",
            "sh",
            "-c",
            script,
        ])
    };
    let refused = arena.run(&job("none", "true"));
    refused.expect_exit(125);
    assert!(refused.message().contains("no such box"), "{}", refused.message());
    // Two concurrent jobs get one node each.
    let mut first = arena.start(&job(
        "many",
        "echo begun; while [ ! -e go ]; do sleep 0.01; done; exit 4",
    ));
    first.until_output("begun");
    arena.run(&job("many", "exit 5")).expect_exit(5);
    for instance in 1..=2 {
        assert!(arena.work().join(format!("cache{instance}/afield")).exists());
    }
    arena.write("go", "");
    first.wait().expect_exit(4);
    // The nodes exit when idle and restart on demand.
    let left = arena.watch().until_none(Duration::from_secs(20), |process| {
        process.command_line.contains("node --bridge")
    });
    assert!(left.is_empty(), "{left:?}");
    arena.run(&job("many.2", "exit 6")).expect_exit(6);
    arena.run(&arena.afield(&["agent", "stop"])).expect_exit(0);
    arena.expect_clean();
}

fn together(site: &Site) {
    let mut jobs = Vec::new();
    for number in 0..rounds(2, 4) {
        let mut job = site.job(&["sh", "-c", "echo here; exit 5"]);
        // Use separate agents, so that they log in concurrently.
        let runtime = site.arena.work().join(format!("run{number}"));
        site.arena.make_folder(&runtime);
        fs::set_permissions(&runtime, std::os::unix::fs::PermissionsExt::from_mode(0o700)).unwrap();
        job.environment
            .push(("AFIELD_RUNTIME_DIR".into(), runtime.into()));
        jobs.push((site.arena.start(&job), job));
    }
    for (running, job) in jobs {
        running.wait().expect_exit(5);
        let mut stop = site.arena.afield(&["agent", "stop"]);
        stop.environment = job.environment;
        site.arena.run(&stop).expect_exit(0);
    }
    assert_eq!(copies(site).len(), 1);
}

fn bootstrap_errors(site: &Site) {
    let refused = |words: &[&str]| {
        let outcome = site.run("true");
        outcome.expect_exit(125);
        for word in words {
            assert!(
                outcome.message().contains(word),
                "no {word:?} in {}",
                outcome.message()
            );
        }
    };
    let known = fs::read_to_string(site.arena.work().join("known")).unwrap();
    site.write("known", "");
    refused(&[
        "ssh does not know that machine's key",
        &format!("`ssh {} true`", site.url),
    ]);
    site.write("known", &known);
    let key = fs::read_to_string(site.arena.work().join("key.pub")).unwrap();
    site.write("key.pub", "");
    refused(&["ssh could not log in without prompting", "ssh-add"]);
    site.write("key.pub", &key);
    // A file is in place of the cache directory.
    let cache = site.arena.work().join("cache/afield");
    fs::write(&cache, "").unwrap();
    refused(&["cache/afield cannot be created or written", "XDG_CACHE_HOME"]);
    fs::remove_file(&cache).unwrap();
    // The remote machine has another architecture.
    let uname = site.arena.work().join("tools/uname");
    site.write(
        "uname.sh",
        "#!/bin/sh\n[ $1 = -m ] && echo riscv64 || echo Linux\n",
    );
    // Executing the original would fail with `ETXTBSY` if another test's fork inherited its descriptor.
    site.arena.prepare("install uname.sh tools/uname");
    refused(&["its machine is Linux riscv64", "both sides need Linux on x86-64"]);
    fs::remove_file(&uname).unwrap();
    // A file is in place of the daemon's directory.
    site.run("exit 2").expect_exit(2);
    site.agent_stop();
    expect_no_node(site);
    let folder = fs::read_dir(&cache)
        .unwrap()
        .flatten()
        .find(|entry| {
            entry.metadata().unwrap().is_dir() && entry.file_name().to_string_lossy().starts_with("node-")
        })
        .unwrap();
    fs::remove_dir_all(folder.path()).unwrap();
    fs::write(folder.path(), "").unwrap();
    refused(&["it failed to start there", "remove it"]);
    fs::remove_file(folder.path()).unwrap();
    let mut job = site.job(&["true"]);
    job.environment.push(("PATH".into(), "/nonexistent".into()));
    job.arguments.pop();
    job.arguments.push("/bin/true".into());
    let outcome = site.arena.run(&job);
    outcome.expect_exit(125);
    assert!(
        outcome.message().contains("no program `ssh`"),
        "{}",
        outcome.message()
    );
    // Nothing listens on the port.
    let mut job = site.arena.afield(&["run", "--on", "ssh://127.0.0.1:1", "true"]);
    job.environment = site.job(&[]).environment;
    let outcome = site.arena.run(&job);
    outcome.expect_exit(125);
    assert!(outcome.message().contains("refused"), "{}", outcome.message());
    site.run("exit 3").expect_exit(3);
}

/// If the ssh key has a passphrase, ssh prompts for it on the first job's terminal. Later jobs need no
/// prompt.
fn asked(site: &Site) {
    let mut change = site.job(&[]);
    change.arguments = ["ssh-keygen", "-q", "-p", "-P", "", "-N", "secret", "-f", "key"]
        .map(Into::into)
        .to_vec();
    site.arena.run(&change).expect_exit(0);
    let outcome = site.run("true");
    outcome.expect_exit(125);
    let job = site.job(&["sh", "-c", "echo there; exit 6"]);
    let terminal = site.arena.open_terminal(&job, &site.arena.work(), (24, 200));
    terminal.until("passphrase");
    terminal.keys("secret\r");
    terminal.until("there");
    let (ended, trouble) = terminal.wait();
    assert_eq!(ended, Ended::Exit(6), "{trouble:?}");
    site.run("exit 7").expect_exit(7);

    for script in [
        "afield run --spread --on $URL true",
        // With a device and normal priority, the job does not wait for a free CPU.
        r#"printf '[node.box]\naddress = "%s"\noptions = "priority=normal"' $URL > box.toml
           afield --config box.toml run --queue --device /dev/zero:/dev/lent --on box true"#,
        "mkfifo up; afield run --on home sh -c 'echo > up; exec sleep 600' & read line < up
         afield move $! $URL && kill $! && ! wait $!",
    ] {
        site.agent_stop();
        let terminal = site
            .arena
            .open_terminal(&site.script(script), &site.arena.work(), (24, 200));
        terminal.until("passphrase");
        terminal.keys("secret\r");
        let (ended, trouble) = terminal.wait();
        assert_eq!(ended, Ended::Exit(0), "{script}: {trouble:?}");
    }
}

/// The `ProxyCommand` prints a long link without a newline, and waits for a visit.
fn gated(site: &Site) {
    site.write(
        "gate",
        r#"[ -e "$1/visited" ] || printf 'https://sso.invalid/%0600d-end' 0 >&2
        until [ -e "$1/visited" ]; do sleep 0.05; done; exec busybox nc $2 $3"#,
    );
    require(&["busybox"]);
    site.check(
        r#": > known; sed -i s/ERROR/QUIET/ config; echo "ProxyCommand sh $PWD/gate $PWD %h %p" >> config"#,
    );

    let script = "set -e; afield node add box $URL; grep priority=normal $XDG_CONFIG_HOME/afield/config.toml
        afield agent stop; rm -f visited; printf '\\033[2J\\033[Hagain\\n'; afield nodes --timeout 100 | grep '^box  *o'
        afield agent stop; rm -f visited; printf '\\033[2J\\033[Hlogin\\n'; afield node login box";
    let terminal = site
        .arena
        .open_terminal(&site.script(script), &site.arena.work(), (50, 200));
    terminal.until("at normal priority instead");
    terminal.keys("y\r");
    terminal.until("0-end");
    site.write("visited", "");
    terminal.until("yes/no");
    terminal.keys("yes\r");
    terminal.until("the default node");
    terminal.keys("n\r");

    terminal.until("again\nafield: node box: https://sso.invalid/");
    site.write("visited", "");
    terminal.until("login\nhttps://sso.invalid/");
    site.write("visited", "");
    let (ended, trouble) = terminal.wait();
    assert_eq!(ended, Ended::Exit(0), "{trouble:?}");
}

/// While a job's node is unreachable, the job's terminal shows a notice and Ctrl-C ends the job at once. A
/// job that is not interrupted resumes when the node returns.
#[test]
fn unreachable_node_is_reported() {
    let mut arena = Arena::new(Mode::EMBEDDED);
    let config = "[node.box]\noptions = 'priority=normal'\ncommand = [\"sh\"]\n";
    arena.write("config.toml", config);
    let words = ["--config", "config.toml", "run", "--on", "box", "--", "sh", "-c"];
    let script = "echo begun; while [ ! -e go ]; do sleep 0.1; done; exit 4";
    let job = arena.afield(&[&words[..], &[script]].concat());
    let jobs = [(); 2].map(|()| arena.open_terminal(&job, &arena.work(), (24, 100)));
    for terminal in &jobs {
        terminal.until("begun");
    }
    let signal_node = |signal| {
        for process in arena.watch().all() {
            if process.command_line.contains("node --bridge") {
                let pid = rustix::process::Pid::from_raw(process.pid).unwrap();
                let _ = rustix::process::kill_process(pid, signal);
            }
        }
    };
    signal_node(rustix::process::Signal::STOP);
    for terminal in &jobs {
        terminal.until("afield: node box: no contact for");
    }
    let listed = arena.run(&arena.afield(&["ps"]));
    assert!(listed.output().contains("no link"), "{}", listed.output());
    let [ended, kept] = jobs;
    ended.keys("\x03");
    let (how, trouble) = ended.wait();
    let by_key = Ended::Signal {
        number: libc::SIGINT,
        core: false,
    };
    assert_eq!(how, by_key, "{trouble:?}");
    signal_node(rustix::process::Signal::CONT);
    kept.until("in contact again");
    arena.write("go", "");
    let (how, trouble) = kept.wait();
    assert_eq!(how, Ended::Exit(4), "{trouble:?}");
    arena.run(&arena.afield(&["agent", "stop"])).expect_exit(0);
    arena.expect_clean();
}

fn the_ssh(site: &Site) -> Option<afield_e2e::Process> {
    let is_ssh = |process: &afield_e2e::Process| process.command_line.contains("BatchMode=yes");
    site.arena.watch().all().into_iter().find(is_ssh)
}

/// Asserts that the processes started through ssh exit soon after becoming idle.
fn expect_no_node(site: &Site) {
    let left = site.arena.watch().until_none(Duration::from_secs(20), |process| {
        process.command_line.contains("node --bridge")
    });
    assert!(left.is_empty(), "{left:?}");
}

/// A job survives the loss of the ssh connection to its node. The test kills `ssh` twice, and afield must
/// reconnect each time.
fn cut(site: &Site) {
    let mut job = site.arena.start(&site.job(&[
        "sh",
        "-c",
        "echo begun; for n in 1 2; do while [ ! -e go$n ]; do sleep 0.01; done; echo went $n; done; exit 6",
    ]));
    job.until_output("begun");
    for number in 1..=2 {
        let before = the_ssh(site).unwrap();
        before.kill();
        until("another login", || {
            the_ssh(site).filter(|ssh| ssh.pid != before.pid)
        });
        site.write(&format!("go{number}"), "");
        job.until_output(&format!("went {number}"));
    }
    let outcome = job.wait();
    outcome.expect_exit(6);
    assert_eq!(outcome.output(), "begun\nwent 1\nwent 2\n");
    site.agent_stop();
    expect_no_node(site);
    site.run("exit 4").expect_exit(4);
}

/// A reconnection that needs a passphrase waits for `afield node login`.
fn rejected(site: &Site) {
    let script = "echo begun; while [ ! -e go ]; do sleep 0.1; done; exit 6";
    let mut job = site.job(&["sh", "-c", script]);
    job.environment
        .push(("AFIELD_LINK_GRACE_SECONDS".into(), "600".into()));
    let waiting = site.arena.open_terminal(&job, &site.arena.work(), (24, 300));
    waiting.until("begun");
    site.check("ssh-keygen -q -p -P '' -N secret -f key");
    the_ssh(site).unwrap().kill();
    waiting.until("afield node login");
    site.run("true").expect_exit(125);

    site.write("go", "");
    let login = site.script("afield node login $URL");
    let login = site.arena.open_terminal(&login, &site.arena.work(), (24, 200));
    login.until("passphrase");
    login.keys("secret\r");
    assert_eq!(login.wait().0, Ended::Exit(0));
    assert_eq!(waiting.wait().0, Ended::Exit(6));
    site.check("test $(grep -c 'authenticating user' sshd.log) = 1");
}

/// When the node's processes are killed, the user gets an error and nothing remains on the node.
fn killed(site: &Site) {
    let mut job = site
        .arena
        .start(&site.job(&["sh", "-c", "echo begun; sleep 1000"]));
    job.until_output("begun");
    // This matches the session, init and the bridge too. Kill init last, or the session would report the
    // job's death.
    let mut all = site.arena.watch().all();
    all.retain(|process| process.command_line.contains("node --bridge"));
    all.sort_by_key(afield_e2e::Process::is_init);
    all.iter().for_each(afield_e2e::Process::kill);
    let outcome = job.wait();
    outcome.expect_exit(125);
    assert!(outcome.message().contains("is gone"), "{}", outcome.message());
    expect_no_node(site);
    site.run("exit 4").expect_exit(4);
}

modes! {
    other_device_there [local]: |mode| check_deficient_machine(mode, "mount --bind /dev/null /dev/fuse", &["/dev/fuse", "FUSE"]);
    no_device_there [local]: |mode| check_deficient_machine(
        mode,
        script!("bootstrap/no_device_there.sh"),
        &["/dev/fuse", "load the fuse module"],
    );
    noexec_there [local]: |mode| check_deficient_machine(
        mode,
        "mount -t tmpfs -o noexec,mode=700 none cache",
        &["noexec", "XDG_CACHE_HOME"],
    );
    remote_disk_full [local]: |mode| check_deficient_machine(
        mode,
        "mount -t tmpfs -o size=1m,mode=700 none cache",
        &["no space", "XDG_CACHE_HOME"],
    );
    /// Starting a node reports "No space left" if the ssh host runs out of inodes just after afield is
    /// installed there.
    no_files_there [local]: |mode| check_deficient_machine(
        mode,
        "mount -t tmpfs -o nr_inodes=4,mode=700 none cache",
        &["it failed to start there", "No space left"],
    );
    no_log_there [local]: |mode| check_deficient_machine(
        mode,
        "mount -t tmpfs -o nr_inodes=8,mode=700 none cache",
        &["it failed to start there", "No space left"],
    );
    no_session_there [local]: |mode| check_deficient_machine(
        mode,
        "mount -t tmpfs -o nr_inodes=12,mode=700 none cache",
        &["No space left"],
    );
    read_only_there [local]: |mode| check_deficient_machine(
        mode,
        "mount -t tmpfs -o ro none cache",
        &["cannot be created or written", "XDG_CACHE_HOME"],
    );
}

/// Starting a node over ssh gives a clear error if the host has user namespaces disabled. The test runs
/// unprivileged, because disabling user namespaces for root would affect the whole machine.
#[test]
fn no_user_namespaces_there() {
    let mode = Mode::EMBEDDED;
    let setup = "echo 0 > /proc/sys/user/max_user_namespaces";
    check_deficient_machine(mode, setup, &["user namespace", "max_user_namespaces"]);
}

/// A home that has logged in needs no isolation from the node's network.
#[test]
fn no_network_namespaces_there() {
    let setup = "echo 0 > /proc/sys/user/max_net_namespaces";
    let site = Site::open(Mode::EMBEDDED, Some(setup));
    site.run("echo 7 | (read status; exit $status)").expect_exit(7);
    site.close();
}

fn check_deficient_machine(mode: Mode, setup: &str, words: &[&str]) {
    let site = Site::open(mode, Some(setup));
    let outcome = site.run("true");
    outcome.expect_exit(125);
    let message = outcome.message();
    for word in words {
        assert!(message.contains(word), "no {word:?} in: {message}");
    }
    if words.contains(&"user namespace") {
        let report = site.arena.run(&site.script("afield doctor $URL"));
        report.expect_exit(1);
        for line in [
            "missing  user namespace",
            "max_user_namespaces",
            "missing  test job",
        ] {
            assert!(report.output().contains(line), "{}", report.output());
        }
    }

    expect_no_node(&site);
    // A complete copy and its state may remain, except in an unusable cache directory.
    let mut probe = site.job(&[]);
    let ssh = site.arena.work().join("ssh").into_os_string();
    probe.arguments = vec![ssh, (&site.url).into(), "ls -A $XDG_CACHE_HOME/afield".into()];
    let found = site.arena.run(&probe);
    let names = found.output();
    let is_part = |name: &&str| {
        name.rsplit_once('.')
            .is_some_and(|(_, end)| end.parse::<u32>().is_ok())
    };
    assert_eq!(names.lines().find(is_part), None, "{names}");
    let is_useless = message.contains("XDG_CACHE_HOME");
    assert_eq!(names.is_empty(), is_useless, "{names}{}", found.message());
    site.close();
}
