cat > guest.py <<'END'
import mmap, os

def store(name, pipe):
    with open(name, "r+b") as file:
        memory = mmap.mmap(file.fileno(), 0)
    with open(name + ".go", "rb", 0) as go:
        while value := go.read(1):
            memory[::128] = value * 64
            os.write(pipe, value)

def announce(name, pipe):
    with open(name + ".done", "wb", 0) as done:
        while value := os.read(pipe, 1):
            done.write(value)

for name in "abcdef":
    for work, pipe in zip((announce, store), os.pipe()):
        if os.fork() == 0:
            os.closerange(pipe + 1, 100)
            work(name, pipe)
            os._exit(0)
        os.close(pipe)
print([os.wait()[1] for _ in range(12)])
END

cat > home.py <<'END'
import mmap
from concurrent.futures import ThreadPoolExecutor

def count_correct(name):
    with open(name, "r+b") as file, open(name + ".go", "wb", 0) as go, open(name + ".done", "rb", 0) as done:
        memory, correct = mmap.mmap(file.fileno(), 0), 0
        for value in (bytes([number]) for number in range(1, 41)):
            go.write(value)
            memory[64::128] = value * 64
            correct += done.read(1) == value and memory[::64] == value * 128
        return correct

print(*ThreadPoolExecutor(6).map(count_correct, "abcdef"))
END

truncate -s 8192 {a..f}
mkfifo {a..f}.{go,done}
$AF python3 -S guest.py > statuses &
python3 -S home.py
wait $!
cat statuses
rm {a..f}.{go,done}
