//! The rows in which a project's very first run finds none of its software on the node, which has a fast line to the public archives.

use std::fs;
use std::path::{Path, PathBuf};

use afield_proto::print_notice;
use afield_text::shell_word;

use super::Figure;
use super::checkout::Checkout;
use super::setup::{Laptop, Network, Tool};
use crate::Failure;
use crate::cluster::{Program, output_of};
use crate::edit::recipe::Recipe;
use crate::spread::cache;
use crate::testbed::run;
use crate::trips::SETTLING_TIME;

const MIRROR: &str = include_str!("mirror.py");

/// The simulated server as a proxy for the public hosts. While it runs, each login on the node gets the variables that lead to it.
struct Mirror {
    /// The variables, as assignments for the shell or for ssh.
    variables: String,
    directory: PathBuf,
    /// ssh's configuration file, and its usual contents.
    configuration: (PathBuf, String),
    _server: Program,
}

impl Mirror {
    fn start(laptop: &Laptop, archives: &Path) -> Result<Self, Failure> {
        let top = laptop.testbed.cluster.directory();
        let directory = top.join("mirror");
        fs::create_dir_all(&directory)?;
        let mut command = laptop.server.command("/usr/bin/python3")?;
        command.args(["-c", MIRROR, "serve"]).arg(archives);
        command
            .arg(laptop.server.address.to_string())
            .current_dir(&directory);
        let (server, url) = Program::start(command)?;

        let authority = shell_word(&directory.join("ca.pem"));
        let variables = format!("HTTPS_PROXY={url} SSL_CERT_FILE={authority}");
        let path = top.join("ssh_config");
        let usual = fs::read_to_string(&path)?;
        fs::write(&path, format!("SetEnv {variables}\n{usual}"))?;
        Ok(Self {
            variables,
            directory,
            configuration: (path, usual),
            _server: server,
        })
    }

    /// Calls `work`, and also returns the megabytes that were served meanwhile.
    fn count<T>(&self, work: impl FnOnce() -> Result<T, Failure>) -> Result<(T, f64), Failure> {
        let log = self.directory.join("served");
        fs::write(&log, "")?;
        let result = work()?;
        let sizes = fs::read_to_string(log)?;
        let bytes = sizes.lines().map(str::parse::<u64>).sum::<Result<u64, _>>();
        Ok((result, bytes.map_err(Failure::workload_command)? as f64 / 1e6))
    }
}

impl Drop for Mirror {
    fn drop(&mut self) {
        let (path, usual) = &self.configuration;
        if let Err(error) = fs::write(path, usual) {
            print_notice(format!("cannot restore {}: {error}", path.display()));
        }
    }
}

/// Runs a project for the very first time. Both tools log in, and ssh then installs the software on the node.
pub fn first_run(laptop: &Laptop, recipe: &Recipe) -> Result<Vec<Figure>, Failure> {
    let archives = laptop
        .as_user(|| recipe.require().and_then(|()| cache()))?
        .join("mirror");
    let create = |tool| Checkout::committed(laptop, tool, recipe);
    let (ssh, afield) = (create(Tool::Ssh)?, create(Tool::Afield)?);
    let mut install = recipe.step("install");
    install.env("MIRROR", &archives).env("MIRROR_PROGRAM", MIRROR);
    laptop.as_user(|| run(install.current_dir(&afield.directory), None))?;
    std::thread::sleep(SETTLING_TIME);

    let mirror = Mirror::start(laptop, &archives)?;
    let baseline = format!("env {} {}", mirror.variables, output_of(recipe.step("baseline"))?);
    let tests = output_of(recipe.step("tests"))?;
    laptop.reset_node()?;
    laptop.disconnect(Network::WIFI)?;
    let (by_ssh, ssh_downloads) = mirror.count(|| ssh.on_node("", &baseline))?;
    // An environment with CUDA has 6 GB.
    fs::remove_dir_all(ssh.job_directory())?;
    laptop.run("rm -rf ../copy/.cache")?;
    let (by_afield, downloads) = mirror.count(|| afield.on_node("", &tests))?;
    laptop.stop_both_sides()?;
    fs::remove_dir_all(&afield.directory)?;

    let [times, uploads] = [
        [by_afield.milliseconds, by_ssh.milliseconds],
        [by_afield.kilobytes_to_node, by_ssh.kilobytes_to_node],
    ];
    Ok(vec![
        Figure::new("the very first run", "ms", times),
        Figure::new("from home", "kB", uploads),
        Figure::new("from public hosts", "MB", [downloads, ssh_downloads]),
        Figure::alone("waits", "waits", by_afield.waits),
    ])
}
