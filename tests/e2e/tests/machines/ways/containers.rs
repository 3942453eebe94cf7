//! Tests the container setup from `docs/reference/nodes.md` with podman, as an ordinary user and with a
//! busybox image.

use afield_e2e::{Arena, Outcome, require};

use super::{arena_with, recipe, script};

const OPTIONS: [&str; 3] = [
    "--device /dev/fuse",
    "--security-opt 'unmask=/proc/*'",
    "--security-opt seccomp=unconfined",
];

/// Configures podman to need no network, systemd or subordinate ids, and imports the image.
const SETUP: &str = r#"
mkdir -p $XDG_CONFIG_HOME/containers tree/bin tree/etc tree/root tree/tmp
mkdir -m 700 $XDG_RUNTIME_DIR
printf '[storage]\ndriver = "vfs"\n' > $XDG_CONFIG_HOME/containers/storage.conf
printf '[containers]\nnetns = "none"\nlog_driver = "none"\n[engine]\nruntime = "runc"\ncgroup_manager = "cgroupfs"
events_logger = "none"\npull_policy = "never"\n' > $XDG_CONFIG_HOME/containers/containers.conf
cp "$(command -v busybox)" tree/bin
tree/bin/busybox --install tree/bin
echo root:x:0:0::/root:/bin/sh > tree/etc/passwd
tar -C tree --owner 0 --group 0 -cf image.tar .
podman import image.tar localhost/image
"#;

struct Podman(Arena);

impl Podman {
    fn run(&self, text: &str) -> Outcome {
        let text = format!("export XDG_RUNTIME_DIR=$PWD/r TMPDIR=$PWD\n{text}");
        self.0.run(&script(&self.0, &text))
    }

    #[track_caller]
    fn expect(&self, text: &str, code: i32) -> String {
        let outcome = self.run(text);
        let printed = outcome.output() + &outcome.message();
        // Not `expect_exit`, which takes the container's processes for guests that were left behind.
        assert_eq!(outcome.ended, afield_e2e::Ended::Exit(code), "{text}: {printed}");
        printed
    }
}

impl Drop for Podman {
    /// Removes the container and image, and ends the process that holds podman's user namespace.
    fn drop(&mut self) {
        self.run(
            "set +e; afield agent stop --force; podman rm -f -t 0 box; podman rmi -a; podman system migrate",
        );
    }
}

const DOCTOR: &str = "podman exec box sh -c 'set -- ~/.cache/afield/node-*; $1 doctor'";

/// Starts a container with the `podman run` command from the documentation, minus the option `omitted`.
fn start_without(omitted: &str) -> Podman {
    require(&["podman", "runc", "busybox"]);
    let podman = Podman(arena_with(recipe("[node.box]")));
    let command = recipe("podman run").replace("IMAGE", "localhost/image");
    assert!(command.contains(omitted), "{command}");
    podman.expect(&format!("{SETUP}{}", command.replace(omitted, "")), 0);
    podman
}

/// A node works in a container started with the documented podman options. If an option is omitted, afield's
/// error message names that option.
///
/// These two checks share one test, because all of a user's podman instances use the same locks in
/// `/dev/shm`.
#[test]
#[ignore = "long run"]
fn podman_recipe() {
    the_documented_options_suffice();
    exactly_the_missing_option_is_named();
}

fn the_documented_options_suffice() {
    let podman = start_without("");
    let job = "bash -c 'id -u; pwd; sha256sum image.tar; seq 1000 | sort -rn > out; head -1 out; exit 7'";
    assert_eq!(
        podman.expect(&format!("afield run --on box -- {job} 2> messages"), 7),
        podman.expect(job, 7)
    );
    podman.expect(DOCTOR, 0);
}

fn exactly_the_missing_option_is_named() {
    for omitted in OPTIONS {
        let podman = start_without(omitted);
        for text in [
            podman.expect("afield run --on box -- true", 125),
            podman.expect(DOCTOR, 1),
        ] {
            let named: Vec<_> = OPTIONS
                .into_iter()
                .filter(|option| text.contains(option))
                .collect();
            assert_eq!(named, [omitted], "{text}");
        }
    }
}
