//! Tests that Landlock alone enforces a job's access rules. Landlock confines the whole process, so this file
//! has a single test.

use std::fs;
use std::io::ErrorKind::PermissionDenied;
use std::path::Path;
use std::process::Command;

use afield_view::{Access, Rules, View};

#[test]
fn the_kernel_enforces_the_rules() {
    let base = Path::new(env!("CARGO_TARGET_TMPDIR")).join("landlock");
    let mut rules = Rules::default();
    rules.set("/usr", Access::Read);
    let [hidden, readable, writable] = [Access::Hidden, Access::Read, Access::Write].map(|access| {
        let directory = base.join(format!("{access:?}"));
        fs::create_dir_all(&directory).unwrap();
        fs::write(directory.join("file"), "").unwrap();
        rules.set(&directory, access);
        directory.join("file")
    });
    let view = View {
        rules: vec![rules],
        ..View::default()
    };
    let is_enforced = afield_confine::kernel::restrict_self(&view, &[], &base.join("runtime")).unwrap();
    println!("Landlock is enforced: {is_enforced}");
    fs::write(writable, fs::read(&readable).unwrap()).unwrap();
    for error in [
        fs::read(hidden).err(),
        fs::write(readable, "").err(),
        Command::new("/bin/true").status().err(),
    ] {
        assert_eq!(
            error.map(|error| error.kind()),
            is_enforced.then_some(PermissionDenied)
        );
    }
}
