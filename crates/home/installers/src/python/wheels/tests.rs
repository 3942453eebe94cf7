use super::*;
use crate::Installers;
use crate::testing::{Tree, address};

const SITE: &str = ".venv/lib/python3.14/site-packages";
const FILE: &str = ".venv/lib/python3.14/site-packages/big_lib/core.so";
const METADATA: &str = ".venv/lib/python3.14/site-packages/Big_Lib-2.1.dist-info";
const TAG: &str = "cp314-cp314-manylinux_2_28_x86_64";
const URL: &str = "https://files.pythonhosted.org/p/big_lib-2.1-cp314-cp314-manylinux_2_28_x86_64.whl";

fn install(tree: &Tree, name: &str, version: &str) {
    let metadata = format!("{name}-{version}.dist-info");
    let record = format!(
        "../../../bin/big,sha256=a,9\nbig_lib/core.so,sha256=b,2999\nbig_lib/__pycache__/a.cpython-314.pyc,,\n\
         \"big_lib/a,b.py\",sha256=c,1\n{metadata}/direct_url.json,sha256=d,90\n{metadata}/RECORD,,\n"
    );
    tree.write(&format!("{SITE}/{metadata}/RECORD"), record);
    tree.write(
        &format!("{SITE}/{metadata}/WHEEL"),
        format!("Wheel-Version: 1.0\nTag: {TAG}\n"),
    );
}

fn installed() -> Tree {
    let tree = Tree::new();
    install(&tree, "Big_Lib", "2.1");
    tree
}

fn uv_lock() -> String {
    let other = URL.replace("x86_64", "aarch64");
    format!(
        "version = 1\n[[package]]\nname = \"big-lib\"\nsource = {{ registry = \"https://pypi.org/simple\" }}\n\
         wheels = [\n{{ url = \"{URL}\", size = 70 }},\n{{ url = \"{other}\", size = 80 }},\n]\n"
    )
}

fn source_if_listed(tree: &Tree) -> Option<Source> {
    let listed = ["big-lib".to_owned(), "torch".to_owned()].into();
    let archive = Installers::default().archive_of(&tree.path(FILE), &listed);
    archive.map(|archive| archive.source.clone())
}

#[test]
fn a_lock_file_gives_the_wheel_with_the_installed_tags() {
    let tree = installed();
    tree.write("uv.lock", uv_lock());
    let expected = Archive {
        name: "big-lib 2.1".into(),
        source: address(URL),
        format: Format::Zip,
        bytes: 70,
        files: vec![tree.path(SITE).join("big_lib/a,b.py"), tree.path(FILE)],
    };
    assert_eq!(*tree.archive(FILE).unwrap(), expected);
    for generated in ["big_lib/__pycache__/a.cpython-314.pyc", "big_lib/other.py"] {
        assert_eq!(tree.archive(&format!("{SITE}/{generated}")), None);
    }

    tree.fuzz("uv.lock", SITE, FILE);
    tree.fuzz(&format!("{METADATA}/RECORD"), SITE, FILE);
    tree.fuzz(&format!("{METADATA}/WHEEL"), SITE, FILE);
}

#[test]
fn a_standard_lock_file_and_a_direct_url_give_addresses_too() {
    let tree = installed();
    let lock = format!(
        "[[packages]]\nname = \"big-lib\"\n[[packages.wheels]]\nurl = \"{URL}\"\nupload-time = 2026-01-01T00:00:00Z\n"
    );
    tree.write("pylock.gpu.toml", lock);
    let archive = tree.archive(FILE).unwrap();
    assert_eq!((&archive.source, archive.bytes), (&address(URL), 1000));
    tree.fuzz("pylock.gpu.toml", SITE, FILE);

    let direct = format!("{METADATA}/direct_url.json");
    tree.write(
        &direct,
        r#"{"url": "https://host.example/a.whl", "archive_info": {}}"#,
    );
    assert_eq!(
        tree.archive(FILE).unwrap().source,
        address("https://host.example/a.whl")
    );
    tree.fuzz(&direct, SITE, FILE);
}

#[test]
fn only_listed_names_are_looked_up() {
    let tree = installed();
    assert_eq!(tree.archive(FILE), None);
    let wheel = Wheel {
        name: "big-lib".into(),
        version: "2.1".into(),
        tags: vec![TAG.into()],
    };
    assert_eq!(source_if_listed(&tree), Some(Source::Index(wheel.clone())));
    tree.write("uv.lock", uv_lock().replace("2.1", "2.0"));
    assert_eq!(source_if_listed(&tree), Some(Source::Index(wheel)));

    let torch = format!("https://download.pytorch.org/whl/cu128/torch-2.9.0%2Bcu128-{TAG}.whl");
    for (name, expected) in [("torch", Some(address(&torch))), ("big_lib", None)] {
        let tree = Tree::new();
        install(&tree, name, "2.9.0+cu128");
        assert_eq!(tree.archive(FILE), None);
        assert_eq!(source_if_listed(&tree), expected);
    }
}

#[test]
fn a_private_or_local_distribution_is_never_looked_up() {
    let package = |table: &str, rest: &str| format!("[[{table}]]\nname = \"Big.Lib\"\n{rest}\n");
    let direct = format!("{METADATA}/direct_url.json");
    for (record, text) in [
        (
            "uv.lock",
            package(
                "package",
                "source = { registry = 'https://pypi.org.example/simple' }",
            ),
        ),
        ("uv.lock", package("package", "source = { editable = '.' }")),
        ("uv.lock", "malformed".to_owned()),
        (
            "poetry.lock",
            package(
                "package",
                "source = { type = 'legacy', url = 'https://corp.example/' }",
            ),
        ),
        (
            "pylock.toml",
            package("packages", "index = 'https://corp.example/simple'"),
        ),
        (
            "pylock.toml",
            package("packages", "wheels = [{ path = 'a.whl' }]"),
        ),
        ("pylock.toml", package("packages", "vcs = { type = 'git' }")),
        (
            &direct,
            r#"{"url": "file:///src/big", "dir_info": {"editable": true}}"#.to_owned(),
        ),
        (&direct, "malformed".to_owned()),
        (&format!("{METADATA}/INSTALLER"), "conda\n".to_owned()),
    ] {
        let tree = installed();
        tree.write(record, &text);
        assert_eq!(source_if_listed(&tree), None, "{record}: {text}");
    }
}

#[test]
fn new_locks_and_installations_are_noticed() {
    let tree = installed();
    let mut installers = Installers::default();
    let mut name = || {
        let archive = installers.archive_of(&tree.path(FILE), &BTreeSet::new());
        archive.map(|archive| archive.name.clone())
    };
    assert_eq!(name(), None);
    tree.write(
        "uv.lock",
        uv_lock() + &uv_lock().replace("2.1", "2.2").replace("version = 1", ""),
    );
    assert_eq!(name().unwrap(), "big-lib 2.1");

    tree.write(&format!("{METADATA}/RECORD"), "");
    assert_eq!(name(), None);
    // An installer writes the record last.
    tree.write(&format!("{SITE}/big_lib-2.2.dist-info/METADATA"), "");
    assert_eq!(name(), None);
    install(&tree, "big_lib", "2.2");
    assert_eq!(name().unwrap(), "big-lib 2.2");
}
