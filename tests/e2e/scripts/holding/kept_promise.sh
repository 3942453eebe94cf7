# A job fills its tree, while a process at home changes a directory that it reads. The job's own output, its sockets and a
# child that has moved home change the tree too.
mkdir out; mkfifo moved
(until [ -e stop ]; do : > src/busy; rm src/busy; done) &
trap ': > stop; wait' EXIT

cat > fill.py <<'END'
import os, socket, sys, threading
def fill():
    for number in range(int(sys.argv[2])):
        os.close(os.open(f"out/{sys.argv[1]}{number}", os.O_WRONLY | os.O_CREAT | os.O_EXCL))
        os.write(1, b".")
threading.Thread(target=fill).start()
for number in range(10): socket.socket(socket.AF_UNIX).bind(f"out/socket-{sys.argv[1]}{number}")
END
afield run --stay --on $node --own out sh -c 'ls -l src out; python3 -S fill.py a 300' > out/log

afield run --on $node --own out sh -c '
    sh -c "echo \$\$ > moved; read x < go; until [ -e out/b49 ]; do : > out/child; rm out/child; done" &
    until [ -e begin ]; do : > out/parent; rm out/parent; done; python3 -S fill.py b 50; wait' > /dev/null &
job=$!
afield move $(cat moved) home > /dev/null
echo > go; : > begin
wait $job
test $(ls out | wc -l) = 371
