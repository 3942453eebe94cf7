//! `afield bench edit`: changes one file and runs a project's tests on a distant node. The baseline copies the
//! project with rsync and runs the tests by ssh, both over a connection that stays open.

use std::fs;
use std::io::{self, Write as _};
use std::process::Command;
use std::time::{Duration, Instant};

use super::{Tool, Workload, far_node};
use crate::cluster::{self, output_of};
use crate::figure::Figure;
use crate::files::sshfs::Sshfs;
use crate::{Bench, Failure, LinkProfile, Name, repeat};

pub const LINE: LinkProfile = LinkProfile {
    delay: Duration::from_millis(15),
    rate: None,
};

/// `$1` is the ssh command, `$2` the directory of the copy, and the rest runs the tests.
const BY_SSH: &str = r#"ssh=$1 copy=$2; shift 2
rsync -a --delete --exclude __pycache__ --exclude .pytest_cache -e "$ssh" ./ "far:$copy" && $ssh far cd "$copy" '&&' "$@""#;

pub const WARM_UP_RUNS: u32 = 2;

pub fn refuse_root() -> Result<(), Failure> {
    if rustix::process::geteuid().is_root() {
        return Err(Failure::workload_command(
            "`edit` logs in by ssh; run it as an ordinary user",
        ));
    }
    Ok(())
}

/// Prints the time of one cycle with afield and with the baseline.
pub fn bench(line: Option<LinkProfile>, options: &Bench) -> Result<(), Failure> {
    refuse_root()?;
    let line = line.unwrap_or(LINE);
    let far = far_node(line)?;
    let projects = tempfile::TempDir::with_prefix("afield-bench-edit-")?;
    let workload = Workload::new(&far, Tool::Pytest, projects.path())?;
    let workload = workload.ok_or_else(|| Failure::workload_command("`edit` needs pytest"))?;
    let (_, expected) = workload.run(&[])?;
    let server = Sshfs::unmounted(projects.path(), Some(line)).map_err(Failure::workload_command)?;
    let (ssh, _connection) = server.log_in().map_err(Failure::workload_command)?;

    far.ask(&["run", "--stay", "--on", cluster::NAME, "true"])?;

    let cycle = || {
        let mut source = fs::File::options()
            .append(true)
            .open(workload.directory.join("a.py"))?;
        source.write_all(b"pass\n")?;
        drop(source);

        let mut by_ssh = Command::new("sh");
        by_ssh
            .args(["-c", BY_SSH, "sh", &ssh])
            .arg(projects.path().join("copy"));
        by_ssh.args(&workload.words).current_dir(&workload.directory);
        let start = Instant::now();
        output_of(by_ssh)?;
        let baseline = start.elapsed().as_nanos() as f64;
        Ok(vec![baseline, workload.count(&expected)?.seconds * 1e9])
    };
    repeat(WARM_UP_RUNS, cycle)?;
    let figure = Figure::new(Name::Edit, &["rsync and ssh"], &repeat(options.runs, cycle)?);

    let mut output = io::stdout();
    match options.json {
        true => writeln!(output, "{:#}", serde_json::json!([figure]))?,
        false => Figure::write_head(&mut output).and_then(|()| figure.write(&mut output))?,
    }
    Ok(())
}
