cat > lock.py << 'END'
import os, sys, time

last = -1
for _ in range(15 * int(os.environ['SCALE'])):
    while True:
        try:
            fd = os.open('F.lock', os.O_CREAT | os.O_EXCL | os.O_WRONLY)
            break
        except FileExistsError:
            time.sleep(0.0005)
    v = int(open('F').read())
    assert v >= last, (v, last)
    last = v + 1
    assert 'F.lock' in os.listdir('.')
    n = 'F.new' + sys.argv[1]
    open(n, 'w').write(str(v + 1))
    assert os.path.exists(n)
    os.rename(n, 'F')
    assert not os.path.exists(n)
    os.close(fd)
    os.unlink('F.lock')
END
echo 0 > F
python3 lock.py 1 &
python3 lock.py 4 &
# A job that owns the directory is ended if a process at home takes the lock at the same time. `exclusion` tests that.
[ -z "${AFIELD_OWN-}" ] || wait
$AF sh -c 'python3 lock.py 2 & python3 lock.py 3 & wait' &
wait
cat F
