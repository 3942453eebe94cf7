//! A node that downloads public software. It has no route to the internet, but a proxy that answers for the public hosts.

use std::fs;
use std::time::Duration;

use afield_e2e::{Arena, Job, Mode, Running, modes, require, script, until};
use serde_json::Value;

modes! {
    sources in each_installers_archive_spares_the_upload [remote];
    faults in a_bad_server_changes_no_result [remote];
    private in nothing_private_is_requested [remote];
    denied in downloads_need_the_grant_and_the_setting [remote];
}

const PROXY: [&str; 2] = ["10.77.0.1", "3128"];
const WHEELS: &str = "https://files.pythonhosted.org";

struct Lab {
    arena: Arena,
    mirror: Running,
    /// For `afield run`.
    options: Vec<&'static str>,
}

impl Lab {
    fn new(mode: Mode, bytes_per_second: u64) -> Self {
        require(&["python3", "openssl", "pip3"]);
        let mut arena = Arena::new(mode);
        arena.write("mirror.py", script!("downloads/mirror.py"));
        arena.write("install.py", script!("downloads/install.py"));
        arena.write("fault", "");
        let words = ["python3", "mirror.py", PROXY[0], PROXY[1]];
        let mut mirror = arena.start(&Job::new(Duration::from_hours(1)).with_arguments(words));
        mirror.until_output("listening");

        arena.set_node_variable("HTTPS_PROXY", format!("http://{}", PROXY.join(":")));
        arena.set_node_variable("SSL_CERT_FILE", arena.work().join("certificate"));
        arena.start_node();
        arena.start_slow_link(Duration::from_millis(5), Some(bytes_per_second));
        let lab = Self {
            arena,
            mirror,
            options: Vec::new(),
        };
        lab.grant("network=yes");
        lab
    }

    fn grant(&self, option: &str) {
        let home = self.arena.fingerprint(self.arena.afield(&[]));
        self.arena.admit(&format!("priority=normal,{option} {home}\n"));
    }

    /// Returns the path of the installed data.
    fn install(&self, installer: &str, name: &str, mebibytes: u64, origin: &str) -> String {
        let script = format!("python3 install.py {installer} {name} {mebibytes} {origin}");
        self.arena.output(&script).trim().to_owned()
    }

    fn job(&self, script: &str) -> Job {
        let mut job = self.arena.afield_script(script);
        job.arguments.splice(2..2, self.options.iter().map(Into::into));
        job.timeout = Duration::from_mins(3);
        job.environment
            .push(("AFIELD_FILES_DOWNLOAD".into(), "true".into()));
        job
    }

    /// Compares a job's checksum of `file` with home's. Returns the report on its only download, once `is_final` accepts that.
    fn read(&self, file: &str, is_final: impl Fn(&Value) -> bool) -> Value {
        self.arena.write("done", "");
        let script = format!("cksum {file}; until [ -s done ]; do sleep 0.05; done");
        let mut job = self.arena.start(&self.job(&script));
        job.until_output(file);
        let download = until("the end of the download", || {
            let download = self.arena.explain(job.pid())["downloads"][0].clone();
            assert!(download["state"] != "failed" || is_final(&download), "{download}");
            is_final(&download).then_some(download)
        });

        self.arena.write("done", "yes");
        let outcome = job.wait();
        outcome.expect_exit(0);
        assert_eq!(outcome.output(), self.arena.output(&format!("cksum {file}")));
        download
    }

    #[track_caller]
    fn expect_failure(&self, file: &str, why: &str) {
        let download = self.read(file, |download| download["state"] == "failed");
        assert!(
            download["why"].as_str().is_some_and(|it| it.contains(why)),
            "{download}"
        );
    }

    /// Returns the requests since the last call.
    fn requests(&self) -> String {
        self.arena.output("touch requests; cat requests; rm requests")
    }

    fn stop_agent(&self) {
        let stop = self.arena.afield(&["agent", "stop", "--force"]);
        self.arena.run(&stop).expect_exit(0);
    }

    fn finish(mut self) {
        self.arena.output(&format!("kill {}", self.mirror.pid()));
        self.mirror.wait();
        self.arena.expect_clean();
    }
}

fn sources(mode: Mode) {
    let mut lab = Lab::new(mode, 500_000);
    let has_saved = |download: &Value| {
        download["state"] == "complete" && download["saved_bytes"].as_u64() > Some(8 << 20)
    };
    for (installer, requests) in [
        (
            "locked",
            "files.pythonhosted.org/locked-1.0-py3-none-any.whl\n".to_owned(),
        ),
        ("rustup", "static.rust-lang.org/rustup.tar.gz\n".to_owned()),
        (
            "hub",
            format!(
                "huggingface.co/lab/hub/resolve/{}/model.safetensors\ncdn-lfs.hf.co/blob?Signature=1\n",
                "a".repeat(40)
            ),
        ),
    ] {
        let file = lab.install(installer, installer, 16, WHEELS);
        // The job must get home's version of a file that was changed after its installation.
        lab.arena
            .output(&format!("echo changed | dd of={file} bs=1M seek=15 conv=notrunc"));
        lab.read(&file, has_saved);
        assert_eq!(lab.requests(), requests);
    }

    let file = lab.install("pip", "listed", 16, WHEELS);
    lab.arena.write("afield.toml", "download = [\"Listed\"]\n");
    lab.arena
        .run(&lab.arena.afield(&["init", "--approve"]))
        .expect_exit(0);
    lab.read(&file, has_saved);
    assert_eq!(
        lab.requests(),
        "pypi.org/simple/listed/\nfiles.pythonhosted.org/listed-1.0-py3-none-any.whl\n"
    );

    lab.stop_agent();
    lab.arena.shorten_timer("progress");
    let file = lab.install("hub", "shown", 16, WHEELS);
    lab.arena.write("fault", "trickle");
    let mut job = lab.job(&format!("cksum {file}"));
    job.environment.push(("TERM".into(), "xterm".into()));
    let terminal = lab.arena.open_terminal(&job, &lab.arena.work(), (24, 100));
    terminal.until(" B: lab/shown model.safetensors");
    terminal.keys("\x03");
    terminal.wait();
    lab.finish();
}

fn faults(mode: Mode) {
    let lab = Lab::new(mode, 2_000_000);
    for (installer, fault, why) in [
        ("locked", "missing", "status 404"),
        ("locked", "garbage", "Zip"),
        ("locked", "endless", "far larger"),
        ("rustup", "cut", "disconnected"),
        ("hub", "garbage", "none of the installed files"),
        ("hub", "endless", "far larger"),
        // This one comes last, because its host is then not asked again.
        ("locked", "trickle", "slower than uploading"),
    ] {
        lab.arena.write("fault", fault);
        lab.expect_failure(
            &lab.install(installer, &format!("{installer}{fault}"), 3, WHEELS),
            why,
        );
    }

    // Without its proxy, the node reaches nothing.
    let file = lab.install("rustup", "offline", 3, WHEELS);
    lab.arena.output(&format!("kill {}", lab.mirror.pid()));
    lab.expect_failure(&file, "cannot reach static.rust-lang.org");
    let Lab {
        mut arena, mirror, ..
    } = lab;
    mirror.wait();
    arena.expect_clean();
}

fn private(mode: Mode) {
    let lab = Lab::new(mode, 2_000_000);
    // A lent node ignores the hosts that its borrower names.
    let settings = lab.arena.config().join("afield/config.toml");
    lab.arena.output(&format!(
        "echo 'files.download_hosts = [\"private.example\"]' >{}",
        settings.display()
    ));
    for (name, origin, why) in [
        ("local", "https://10.77.0.1", "10.77.0.1 is neither"),
        ("named", "https://private.example", "private.example is neither"),
        ("plain", "http://files.pythonhosted.org", "not a valid HTTPS URL"),
        ("user", "https://me:secret@files.pythonhosted.org", "credentials"),
    ] {
        lab.expect_failure(&lab.install("locked", name, 3, origin), why);
    }
    let unlisted = lab.install("pip", "unlisted", 3, WHEELS);
    assert_eq!(lab.read(&unlisted, |_| true), Value::Null);
    assert_eq!(lab.requests(), "");

    lab.arena.write("fault", "elsewhere");
    lab.expect_failure(
        &lab.install("rustup", "moved", 3, WHEELS),
        "private.example is neither",
    );
    assert_eq!(lab.requests(), "static.rust-lang.org/moved.tar.gz\n");
    lab.finish();
}

fn denied(mode: Mode) {
    let mut lab = Lab::new(mode, 2_000_000);
    // A confined job's node may call only some of home's procedures.
    lab.options = vec!["--hide", "key"];
    lab.read(&lab.install("hub", "granted", 3, WHEELS), |download| {
        download["state"] == "complete"
    });
    lab.requests();

    // This applies to the same session's next job.
    lab.grant("network=no");
    lab.expect_failure(&lab.install("hub", "revoked", 3, WHEELS), "network=yes");

    lab.stop_agent();
    lab.grant("network=yes,cache=2M");
    lab.expect_failure(&lab.install("hub", "large", 3, WHEELS), "cache=");

    lab.stop_agent();
    lab.grant("network=yes");
    let file = lab.install("hub", "off", 3, WHEELS);
    let mut job = lab.job(&format!("cksum {file}"));
    job.environment
        .push(("AFIELD_FILES_DOWNLOAD".into(), "false".into()));
    lab.arena.run(&job).expect_exit(0);
    assert!(!fs::exists(lab.arena.work().join("requests")).unwrap());
    lab.finish();
}
