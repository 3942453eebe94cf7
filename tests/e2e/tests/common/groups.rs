//! Scripts that run commands with other groups, as after `usermod` and a new login.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::process::Command;

use afield_e2e::{Arena, Mode, Place, require};

/// Runs a script at home that must succeed. It has these besides `afield`:
///
/// * `with PRIMARY GROUPS COMMAND...` runs a command with this primary group and these supplementary ones.
/// * `$own` is the user's primary group, and `$node` the name of the test's node.
/// * The directory `team` and its file `data` belong to root and group 4242, and are closed to others.
/// * `theirs` is a colleague's file that this group may write.
pub fn run_with_groups(mode: Mode, script: &str) {
    require(&["setpriv", "setcap", "python3"]);
    let mut arena = Arena::with_node(mode);
    // An agent that is slow to finish with the last job would count as busy.
    arena.lengthen_timers("retirement");
    arena.install_program("deny");
    arena.install_program("landlocked");
    let (work, private) = (arena.work(), fs::Permissions::from_mode(0o700));

    // Only home's user may execute this copy.
    let setpriv = work.join("setpriv");
    fs::copy(afield_runner::find("setpriv").unwrap(), &setpriv).unwrap();
    chown(&setpriv, Some(work.metadata().unwrap().uid()), None).unwrap();
    fs::set_permissions(&setpriv, private).unwrap();
    let mut setcap = Command::new(afield_runner::find("setcap").unwrap());
    assert!(
        setcap
            .arg("cap_setgid+ep")
            .arg(&setpriv)
            .status()
            .unwrap()
            .success()
    );

    fs::create_dir(work.join("team")).unwrap();
    arena.write("team/data", "data\n");
    arena.write("theirs", "a\n");
    for (name, mode) in [("team", 0o770), ("team/data", 0o660), ("theirs", 0o660)] {
        chown(work.join(name), Some(0), Some(4242)).unwrap();
        fs::set_permissions(work.join(name), fs::Permissions::from_mode(mode)).unwrap();
    }

    let node = match mode.place {
        Place::Tcp => arena.node_address(),
        _ => "embedded".to_owned(),
    };
    arena.output(&format!(
        r#"set -eu -o pipefail
        own=$(id -g) node={node} top=$PWD
        with() {{ "$top/setpriv" --regid "$1" --groups "$2" "${{@:3}}"; }}
        {script}"#
    ));
    arena.expect_clean();
}
