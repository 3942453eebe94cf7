//! The row in which home sleeps: its link is cut, and its processes are stopped.

use std::fs;
use std::process::Stdio;
use std::time::{Duration, SystemTime};

use rustix::process::Signal;

use super::Figure;
use super::setup::{Laptop, Network, Tool};
use crate::Failure;
use crate::cluster::Program;
use crate::testbed::{run, wait_until};

const SECONDS: u64 = 30;

/// The steps before the sleep, and after it.
const MARGIN: usize = 2;

/// Prints and logs the time once a second.
const JOB: &str = "import sys, time
with open('steps', 'w') as log:
    for _ in range(int(sys.argv[1])):
        now = time.time()
        print(now, flush=True)
        print(now, file=log, flush=True)
        time.sleep(1 - time.time() % 1)
";

fn now() -> f64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs_f64()
}

/// Counts the steps that a job makes meanwhile. With ssh it runs in tmux.
pub fn steps(laptop: &Laptop) -> Result<Vec<Figure>, Failure> {
    let (testbed, seconds) = (&laptop.testbed, laptop.scaled(SECONDS));
    let logs = ["steps", "../copy/steps"].map(|name| laptop.work.join(name));
    let times = |index: usize| {
        fs::read_to_string(&logs[index]).map(|text| Vec::from_iter(text.lines().flat_map(str::parse::<f64>)))
    };
    laptop.as_user(|| logs.iter().try_for_each(|log| fs::write(log, "")))?;
    fs::write(laptop.work.join("../steps.py"), JOB)?;

    let count = seconds as usize + 4 * MARGIN;
    let script = format!("/usr/bin/python3 ../steps.py {count}");
    let mut job = Program::spawn(
        laptop
            .on_node(Tool::Afield, "", &script)?
            .stdout(Stdio::piped())
            .stderr(Stdio::null()),
    )?;
    wait_until("the job to start", || {
        Ok(!times(0)?.is_empty() || job.0.try_wait()?.is_some())
    })?;
    run(
        &mut laptop.on_node(
            Tool::Ssh,
            "",
            &format!("tmux -S socket -f /dev/null new -d {script}"),
        )?,
        None,
    )?;
    wait_until("the job in tmux", || Ok(times(1)?.len() >= MARGIN))?;

    // Begin between two steps.
    std::thread::sleep(Duration::from_secs_f64((1.5 - now() % 1.0) % 1.0));
    testbed.set_conditions(Network::CUT.conditions())?;
    testbed.home.signal(Signal::STOP, |_| true)?;
    let asleep = now()..now() + seconds as f64;
    let slept = wait_until("the end of the sleep", || Ok(now() >= asleep.end));
    testbed.home.signal(Signal::CONT, |_| true)?;
    testbed.set_conditions(Network::WIFI.conditions())?;
    slept?;

    wait_until("the jobs to end", || {
        Ok(job.0.try_wait()?.is_some() && times(1)?.len() == count)
    })?;
    let printed = job.0.stdout.take().map(std::io::read_to_string).transpose()?;
    if !job.0.wait()?.success() || printed != Some(fs::read_to_string(&logs[0])?) {
        return Err(Failure::workload_command("the job has failed, or lost output"));
    }

    let steps =
        [times(0)?, times(1)?].map(|times| times.iter().filter(|time| asleep.contains(time)).count() as f64);
    Ok(vec![Figure::new(
        format!("steps in {seconds} s of sleep"),
        "steps",
        steps,
    )])
}
