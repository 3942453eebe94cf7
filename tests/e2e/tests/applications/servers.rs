//! Real network programs, with the server, the client or both running on the node.

use afield_e2e::{Case, Mode, cases, check, script};

use crate::common::python_case;

/// Shell prelude that derives a per-test port from the pid and defines `until_served`, which waits for a
/// listener.
const PORT: &str = script!("servers/port.sh");

fn at_home(script: &str) -> Case {
    Case::home_bash(&format!("{PORT}\n{script}"))
}

fn afield(script: &str) -> Case {
    Case::guest_bash(&format!("{PORT}\n{script}"))
}

/// Script that creates files for nginx to serve. It also defines the shell function `web`, which writes
/// `nginx.conf`.
const WEB: &str = script!("servers/web.sh");

const AUTHORITY: &str = script!("servers/authority.sh");

/// Shell command that removes the web server's files, such as logs and keys, because they vary between test
/// runs.
const CLEAN: &str = "; rm -rf www logs t? nginx.* socket *.pem *.key *.srl names *.out";

fn web(script: &str) -> Case {
    at_home(&format!("{script}{CLEAN}"))
        .setup("")
        .tools(&["nginx", "curl", "wrk", "ab", "openssl"])
        .seconds(120)
}

cases! {
    nginx: web(&format!("{WEB}\n{}", script!("servers/nginx.sh"))).stderr("nginx.pid");
}

cases! {
    curl_of_home: web(&format!("{WEB}\n{}", script!("servers/curl_of_home.sh")));
    tls_server: web(&format!("{WEB}\n{AUTHORITY}\n{}", script!("servers/tls_server.sh")));
    tls_client: web(&format!("{WEB}\n{AUTHORITY}\n{}", script!("servers/tls_client.sh")));
}

const REDIS: &str = script!("servers/redis_prelude.sh");

cases! {
    redis [long]: at_home(&format!("{REDIS}\n{}", script!("servers/redis.sh"))).tools(&["redis-server", "redis-cli"]).seconds(120);
}

/// Makes the working directory the user's home directory, through nss_wrapper.
const NAMED: &str = script!("servers/named.sh");

/// Builds the PostgreSQL case. `initdb` takes as long as all the rest, so it runs on the node only with
/// `--include-ignored`.
fn postgres() -> Case {
    at_home(&format!(
        "PATH=$(echo /usr/lib/postgresql/*/bin):$PATH\n{NAMED}\n{}",
        script!("servers/postgres.sh")
    ))
    .tools(&["bash"])
    .needs(&afield_e2e::library("libnss_wrapper.so"))
    .needs("/usr/lib/postgresql")
    .seconds(300)
}

/// Creates ssh keys, an unprivileged server configuration and a client configuration.
const SSH: &str = script!("servers/ssh.sh");
const SSH_CLEAN: &str = "; rm -rf host* key* sshd* config known large passwd group in log copy";

fn ssh(server: &str, client: &str) -> Case {
    at_home(&format!(
        r#"{NAMED}
{SSH}
{server} /usr/sbin/sshd -D -e -f sshd_config 2> log &
until_served
S() {{ {client} ssh -F config "$@"; }}
S 127.0.0.1 'echo out; echo err >&2; exit 3'
echo $?
echo input | S 127.0.0.1 'tr a-z A-Z; echo $0'
WORD=sent S -o SendEnv=WORD 127.0.0.1 'echo $WORD; cd /; pwd'
S 127.0.0.1 cat $PWD/large | cmp - large && echo same
S 127.0.0.1 "cat > $PWD/copy" < large
cmp copy large && echo same
S -tt 127.0.0.1 'tty | cut -c 1-9; stty size; exit 4' < /dev/null
echo $?
{client} scp -q -F config large 127.0.0.1:$PWD/copy
cmp copy large && echo copied
printf 'ls large\nget large copy\n' | {client} sftp -q -F config -b - 127.0.0.1
cmp copy large && echo got
S 127.0.0.1 'kill -TERM $$'
echo $?
S 127.0.0.1 sleep 0.1
echo $?
kill $!
wait $!
echo $?{SSH_CLEAN}"#
    ))
    .tools(&["ssh", "ssh-keygen"])
    .needs("/usr/sbin/sshd")
    .needs(&afield_e2e::library("libnss_wrapper.so"))
    .seconds(120)
    .stderr("err")
}

cases! {
    /// sshd works as a guest run by root, including privilege separation, in which an unprivileged chrooted
    /// child serves unauthenticated clients. The test overrides `HOME` to skip root's login scripts.
    ssh_server_of_root [root]:
        at_home(&format!("mkdir -p -m 755 /run/sshd\n{SSH}\n{}{SSH_CLEAN}", script!("servers/ssh_server_of_root.sh")))
        .tools(&["ssh", "ssh-keygen"]).needs("/usr/sbin/sshd").seconds(120).stderr("err");
}

cases! {
    postgres [unprivileged]: postgres();
    ssh_client [long_unprivileged]: ssh("", "$AF");
    /// `sftp-server` moves home to clear `PR_SET_DUMPABLE`.
    ssh_server [unprivileged]: ssh("$AF", "").comes_home();
    /// ssh connection multiplexing works: later `ssh` clients pass their descriptors to the master `ssh` over
    /// a UNIX socket.
    ssh_shared [unprivileged]: at_home(&format!("{NAMED}\n{SSH}\n{}{SSH_CLEAN}", script!("servers/ssh_shared.sh")))
        .tools(&["ssh"])
        .needs("/usr/sbin/sshd")
        .needs(&afield_e2e::library("libnss_wrapper.so"))
        .seconds(120);
    /// A guest `ssh -L` forwards a port at home. The test signals `ssh` repeatedly to end it, because it can
    /// miss a signal that arrives just before it blocks.
    ssh_forward [unprivileged]: at_home(&format!("{NAMED}\n{SSH}\n{}{SSH_CLEAN}", script!("servers/ssh_forward.sh")))
        .tools(&["ssh", "python3", "curl"])
        .needs("/usr/sbin/sshd")
        .needs(&afield_e2e::library("libnss_wrapper.so"))
        .seconds(120);
}

#[test]
#[ignore = "long run"]
fn ssh_both() {
    check("ssh_both", &ssh("$AF", "$AF").comes_home(), Mode::TCP);
    check("ssh_both", &ssh("$AF", "$AF").comes_home(), Mode::EMBEDDED);
}

const ASYNCIO: &str = script!("servers/asyncio.py");

const MULTIPROCESSING: &str = script!("servers/multiprocessing.py");

/// A script that uses Python's `multiprocessing` forkserver, which receives each new process's pipes over a
/// Unix socket in home's kernel.
const FORKSERVER: &str = script!("servers/forkserver.py");

const SOCKETSERVER: &str = script!("servers/socketserver.py");

const NODE: &str = script!("servers/node.js");

const GO: &str = script!("servers/go.go");

cases! {
    python_asyncio: python_case(ASYNCIO);
    python_multiprocessing_forkserver [long]: python_case(FORKSERVER);
    python_socketserver [long]: python_case(SOCKETSERVER);
    node [long]: Case::guest("node main.js; echo $?; rm -f u")
        .tools(&["node"])
        .seconds(120)
        .file("main.js", NODE);
    dbus: Case::guest(script!("servers/dbus.sh")).tools(&["dbus-run-session", "dbus-send", "gdbus"]).seconds(120);
    dbus_of_home: Case::home(script!("servers/dbus_of_home.sh")).tools(&["dbus-run-session", "dbus-send", "gdbus"]);
}

/// Creates `picture.png`, 300 by 200 pixels.
const PICTURE: &str = script!("servers/picture.sh");

/// A Wayland compositor and an image viewer that share window buffers. Screenshots are compared.
const DISPLAY: &str = script!("servers/display.sh");

/// Script that tests System V shared memory between an X server and the viewer `feh`.
///
/// The script first creates empty segments to occupy home's low segment IDs. If a program attaches a segment
/// on the wrong machine, it then sees zeros and the test fails.
///
/// To end `feh`, the script signals it repeatedly, because `feh` can miss a signal that arrives just before
/// it blocks.
const X11: &str = script!("servers/x11.sh");

const WAYLAND_TOOLS: &[&str] = &["weston", "weston-image", "weston-screenshooter", "python3"];
const X11_TOOLS: &[&str] = &["Xvfb", "feh", "xwd", "xdpyinfo", "ipcmk", "python3"];

fn display(afield: &str) -> Case {
    // Whether the clients print this warning would otherwise depend on the installed themes.
    Case::home_bash(&format!("{afield}\n{PICTURE}\n{DISPLAY}\n"))
        .tools(WAYLAND_TOOLS)
        .env("XCURSOR_PATH", "/nonexistent")
        .stderr("could not load cursor")
}

fn x11(afield: &str) -> Case {
    Case::home_bash(&format!("{afield}\n{PICTURE}\n{X11}\n")).tools(X11_TOOLS)
}

cases! {
    display_client: display("client=$AF");
    x11_client [long]: x11("client=$AF");
}

cases! {
    go [long]: Case::guest("./program; echo $?").tools(&["go"]).seconds(240)
        .setup(&format!("cat > main.go << 'END'
{GO}
END
export HOME=$PWD GOCACHE=$SHARED/go GO111MODULE=off GOFLAGS=-trimpath CGO_ENABLED=0
flock $SHARED/go.lock go build -o program main.go"));
    redis_benchmark [long]: at_home(&format!("{REDIS}\n{}", script!("servers/redis_benchmark.sh")))
        .tools(&["redis-server", "redis-benchmark"])
        .seconds(120);
    redis_both [long]: afield(&format!("{REDIS}\n{}", script!("servers/redis_both.sh")))
        .tools(&["redis-server", "redis-benchmark"])
        .seconds(120);
    nginx_without_sendfile [long]: web(&format!("{WEB}\n{}", script!("servers/nginx_without_sendfile.sh")));
    /// nginx on a node answers every request under full load from clients at home.
    nginx_under_load [long]: web(&format!("{WEB}\n{}", script!("servers/nginx_under_load.sh")));
    tls_both [long]: afield(&format!("{WEB}\n{AUTHORITY}\n{}{CLEAN}", script!("servers/tls_both.sh")))
        .tools(&["nginx", "curl", "openssl"])
        .seconds(120);
    display_server [long]: display("server=$AF");
    x11_server [long]: x11("server=$AF");
    display_both [long]: Case::guest_bash(&format!("{PICTURE}\n{DISPLAY}\n")).tools(WAYLAND_TOOLS);
    x11_both [long]: Case::guest_bash(&format!("{PICTURE}\n{X11}\n")).tools(X11_TOOLS);
    python_multiprocessing [long]: python_case(MULTIPROCESSING);
}
