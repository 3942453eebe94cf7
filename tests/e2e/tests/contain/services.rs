//! Contained programs that use home's services, or ask the kernel about home's files.

use afield_e2e::{Case, cases, script};

/// Runs `command` at home, beside the file `program.py`.
fn with_python(program: &str, command: &str) -> Case {
    Case::home(&format!("cat > program.py <<'END'\n{program}\nEND\n{command}")).tools(&["python3"])
}

cases! {
    epoll_and_lock_holders: with_python(script!("contain/files.py"), "$AF python3 -Su program.py < program.py");
    sd_notify: with_python(script!("contain/notify.py"), "python3 -S program.py $AF");
    x_clients [remote]: Case::home(script!("contain/x11.sh")).tools(&["Xvfb", "xauth", "xdpyinfo", "xwd", "feh"]);
    open_mpi: Case::guest(script!("contain/mpi.sh")).tools(&["mpicc", "mpirun"]);
    resolvers_find_ipv4_configured: Case::guest("getent ahostsv4 localhost");
    nscd [root]: Case::home(script!("contain/nscd.sh")).tools(&["nscd"]);
}
