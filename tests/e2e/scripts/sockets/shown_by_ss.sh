mkfifo go
$AF python3 -c '
import socket, subprocess, os

s = socket.socket()
s.bind(("127.0.0.1", 0))
s.listen(5)
print(
    subprocess.run(["ss", "-Hltnp", "sport = " + str(s.getsockname()[1])], stdout=-1, text=True)
    .stdout.split("users")[1]
    .replace(str(os.getpid()), "PID")
    .split(",fd")[0],
    flush=True,
)
open("port", "w").write(str(s.getsockname()[1]))
open("pid", "w").write(str(os.getpid()))
open("go").read()
' &
await test -s pid
until ss -Hltnp "sport = $(cat port)" | grep -o '[^(]*,pid=[0-9]*'; do
    :
done | sort -u | sed "s/pid=$(cat pid)/PID/"
p=$(printf :%04X $(cat port))
grep -c "^ *[0-9]*: [0-9A-F]*$p " /proc/net/tcp
grep -c "^ *[0-9]*: [0-9A-F]*$p " /proc/$(cat pid)/net/tcp
echo > go
wait
rm go port pid
