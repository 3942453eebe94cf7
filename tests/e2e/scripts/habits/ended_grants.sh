# shellcheck shell=bash disable=SC2154,SC2016
# A port or an entry of `own` ends when the user deletes it, and none begins without an approval.
python3 -c 'import socket
server = socket.create_server(("127.0.0.1", 0))
print(server.getsockname()[1], flush=True)
while True: server.accept()' >../port &
await test -s ../port; port=$(<../port)
configure() { printf '%s\n' 'contain = "project"' 'volumes = ["build"]' "$@" >afield.toml; }
connect=(bash -c ": </dev/tcp/127.0.0.1/$port")

configure; afield init --approve
configure "home_ports = [$port]"; refuses 'Connection refused' job "${connect[@]}"
afield init --approve; job "${connect[@]}"
configure; refuses 'Connection refused' job "${connect[@]}"
says "but without .$port. in .home_ports." job true

# A command in a running job keeps the volumes, and fails rather than keep what has ended.
configure 'own = ["."]'; afield init --approve
job sh -c 'mv afield.toml aside && afield run true && mv aside afield.toml'
refuses 'still has `.` in `own`' job sh -c 'sed -i /^own/d afield.toml && afield run touch ran'
test ! -e ran
job afield run true
rm afield.toml
refuses 'lacks the volume .build.' job --no-project --contain afield run true
