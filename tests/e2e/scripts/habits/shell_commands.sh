# A running shell gets newly approved ports, and `afield explain` there reports on its last slow command.
# shellcheck shell=bash disable=SC2154
mkdir "$top/user"; cp -a "$XDG_CONFIG_HOME/afield" "$top/user"
export HOME=$top/user XDG_CONFIG_HOME=$top/user TERM=dumb
export AFIELD_LOG=info,afield_agent::process::commands=debug; afield agent stop
cat >"$top/ports.py" <<'END'
import socket, sys
if sys.argv[1] == "free":
    servers = [socket.create_server(("127.0.0.1", 0)) for _ in range(2)]
    print(*(server.getsockname()[1] for server in servers))
elif sys.argv[1] == "serve":
    server = socket.create_server(("127.0.0.1", int(sys.argv[2])))
    print("serving", flush=True)
    while True:
        with server.accept()[0] as client:
            client.sendall(sys.argv[3].encode())
else:
    with socket.create_connection(("127.0.0.1", int(sys.argv[2]))) as server:
        assert server.recv(9).decode() == sys.argv[3]
END
ports="python3 -S $top/ports.py"
read -r published at_home < <($ports free)
$ports serve "$at_home" home >/dev/null & server=$!

job true; mkfifo keys; exec 7<>keys
script -qfec "env SHELL=$(command -v bash) afield shell big" /dev/null <keys >screen & terminal=$!
# enter COMMAND: types it, and waits until it has succeeded.
enter() {
    echo "$1 && echo step-\$AFIELD_NODE-$((++step))" >&7
    await grep -aq "step-big-$step" screen
}
step=0

enter "{ $ports serve 8000 job & }"
await grep -aq serving screen
enter "! $ports ask 5000 home"
cp afield.toml "$top/plain.toml"
printf '%s\n' "publish = ['$published:8000']" "home_ports = ['$at_home:5000']" >>afield.toml
afield init --approve
await $ports ask "$published" job
enter "until $ports ask 5000 home; do :; done"

cp "$top/plain.toml" afield.toml
await not $ports ask "$published" job
enter "while $ports ask 5000 home; do :; done"

# The node looks at the terminal only now and then.
mkfifo gate
{ await grep -q 'a shell runs.*seq 30' "$AFIELD_RUNTIME_DIR/agent.log"; echo >gate; } &
enter "sh -c 'read x <gate; for n in \$(seq 30); do mkdir src/\$n; done'"
enter "until afield explain --json | grep -q 'seq 30'; do :; done; afield explain >report"
grep -q '^sh -c read x' report
grep -Eq '^ +mkdir +30 ' report

enter 'kill %1'
echo 'exit 0' >&7; wait $terminal
kill $server
