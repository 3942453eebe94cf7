//! Tests guests that walk and copy directory trees. The trees contain unusual file names, links, large
//! directories and sparse files.

use afield_e2e::{Case, cases, script};

/// A tree with every kind of file and name.
const TREE: &str = script!("trees/tree.sh");

cases! {
    /// Sets file capabilities and `trusted` extended attributes, which needs root. Other users must get the
    /// same errors as natively.
    capabilities_of_files [everywhere]: Case::guest(script!("trees/capabilities_of_files.sh"))
        .tools(&["setcap", "getcap", "setfattr"])
        .stderr("Operation not permitted");
    locked_by_flags [everywhere]: Case::guest(script!("trees/locked_by_flags.sh")).tools(&["chattr"]).stderr("chattr: ");
    devices [everywhere]: Case::guest(script!("trees/devices.sh")).stderr("mknod: ");
    access_lists [everywhere]: Case::guest(script!("trees/access_lists.sh"))
        .tools(&["setfacl", "getfattr", "tar"])
        .stderr("setfacl: nosuch");
}

cases! {
    find [everywhere]: Case::guest("find tree -printf '%P %y %s %m %n %l %Ts\\n' | LC_ALL=C sort")
        .setup(TREE)
        .mask(without_directory_sizes);
    tar [everywhere]: Case::guest(script!("trees/tar.sh")).setup(TREE);
}

cases! {
    list: Case::guest(script!("trees/list.sh")).setup(TREE);
    checksums: Case::guest("find tree -type f -print0 | LC_ALL=C sort -z | xargs -0 md5sum").setup(TREE);
    copy: Case::guest(script!("trees/copy.sh")).setup(TREE);
    move_tree: Case::guest("mv tree/a b; mv b tree/empty; mv -n tree/soft tree/hard2; find . | LC_ALL=C sort").setup(TREE);
    remove: Case::guest("rm -r tree/a tree/with*; rm -rf tree; ls").setup(TREE);
    rsync: Case::guest(script!("trees/rsync.sh")).setup(TREE).tools(&["rsync"]);
    tar_of_home: Case::home(script!("trees/tar_of_home.sh")).setup(TREE);
    cpio: Case::guest(script!("trees/cpio.sh")).setup(TREE).tools(&["cpio"]);
    zip_and_compress: Case::guest(script!("trees/zip_and_compress.sh")).setup(TREE).tools(&["xz", "bzip2"]);
    deep: Case::guest(script!("trees/deep.sh"));
    large_directory: Case::guest(script!("trees/large_directory.sh")).seconds(120);
    large_directory_of_home: Case::home(script!("trees/large_directory_of_home.sh")).seconds(120);
    many_small_files: Case::guest(script!("trees/many_small_files.sh"));
    sparse: Case::guest(script!("trees/sparse.sh")).seconds(120);
    changed_by_home: Case::home(script!("trees/changed_by_home.sh"));
    changed_meanwhile: Case::home(script!("trees/changed_meanwhile.sh"));
    editing: Case::guest(script!("trees/editing.sh")).tools(&["perl"]);
    links [everywhere]: Case::guest(script!("trees/links.sh"));
    permissions [everywhere]: Case::guest(script!("trees/permissions.sh"));
    extended_attributes: Case::guest(script!("trees/extended_attributes.sh")).tools(&["setfattr", "getfattr"]);
    touch: Case::guest(script!("trees/touch.sh"));
}

/// Masks directory sizes, which depend on the file system.
fn without_directory_sizes(bytes: &[u8]) -> Vec<u8> {
    let text: Vec<&[u8]> = bytes.split(|byte| *byte == b'\n').collect();
    let lines = text.iter().map(|line| {
        let mut words: Vec<&[u8]> = line.split(|byte| *byte == b' ').collect();
        if let Some(at) = words.iter().position(|word| *word == b"d") {
            words[at + 1] = b"-";
        }
        words.join(&b' ')
    });
    lines.collect::<Vec<_>>().join(&b'\n')
}
