cat > see.py << 'END'
import os
def look(name):
    try: s = os.lstat(name)
    except OSError as e: return type(e).__name__
    return [s.st_mode, s.st_nlink, s.st_uid, s.st_size, s.st_atime_ns, s.st_mtime_ns, s.st_ctime_ns]
def see(): return {n: look(n) for n in ('w', 'w/d', 'w/f', 'w/g', 'w/d/f', 'w/l', 'w/new')}
END
cat > g.py << 'END'
import os, sys, json, mmap, threading
from see import see
open_files = {}
for line in sys.stdin:
    try: exec(line)
    except OSError as e: pass
    print(json.dumps([see(), see()]), flush=True)
END
cat > h.py << 'END'
import os, subprocess, json, stat, sys
from see import see

steps = """
os.mkdir('w'); os.mkdir('w/d')
f = open('w/f', 'w'); f.write('one')
f.flush()
f.close()
f = open('w/f', 'a+b', buffering=0); f.write(b'two')
f.seek(0); print(f.read(), file=sys.stderr)
f.write(b'three'); f.seek(0); print(f.read(), file=sys.stderr)
f.truncate(5); f.seek(0, 2); print(f.tell(), file=sys.stderr)
f.close()
f = open('w/f', 'r+b', buffering=0); f.seek(3); f.write(b'0123456789'); f.seek(1); print(f.read(4), f.seek(0, 2), file=sys.stderr)
f.seek(9000); f.write(b'far'); f.seek(8000); print(len(f.read()), file=sys.stderr); f.seek(100); f.write(b'z'); f.seek(90); print(f.read(20), file=sys.stderr)
os.fsync(f.fileno())
m = mmap.mmap(f.fileno(), 0); m[2:4] = b'MM'; m.flush(); m.close()
f.close(); print(open('w/f', 'rb').read()[:9], file=sys.stderr)
os.link('w/f', 'w/g')
os.rename('w/f', 'w/g')
os.rename('w/f', 'w/d/f')
os.unlink('w/g')
os.symlink('d/f', 'w/l')
os.readlink('w/l')
open('w/l', 'w').write('by the link')
open('w/l').read()
os.listdir('w'); os.listdir('w/d')
open('w/new', 'x').close()
open('w/new', 'x')
os.unlink('w/new')
open('w/new')
open('w/new', 'w').write('again')
os.chmod('w/new', 0o600)
os.utime('w/new', (1, 2))
open('w/new').read()
os.setxattr('w/new', 'user.a', b'b')
os.removexattr('w/new', 'user.a')
os.replace('w/new', 'w/d/f')
os.mkdir('w/new'); os.rmdir('w/new')
os.truncate('w/d/f', 2)
os.posix_fallocate(os.open('w/d/f', os.O_RDWR), 0, 100)
t = [threading.Thread(target=lambda i=i: [(open(f'w/d/{i}.{k}', 'w').write('x' * k), os.stat('w/d'), os.rename(f'w/d/{i}.{k}', f'w/d/n{i}'), os.stat('w/d'), os.unlink(f'w/d/n{i}')) for k in range(40)]) for i in range(4)]; [x.start() for x in t]; [x.join() for x in t]
t = [threading.Thread(target=lambda i=i: [(os.pwrite(1000, b'y' * 10, i * 1000 + k * 10), os.pread(1000, 20, i * 1000), os.fstat(1000)) for k in range(40)]) for i in range(4)]; os.dup2(os.open('w/d/f', os.O_RDWR), 1000); [x.start() for x in t]; [x.join() for x in t]; print(os.lseek(1000, 0, 2), file=sys.stderr); os.close(1000)
os.unlink('w/d/f')
""".strip().split('\n')

def agrees(job, home):
    if job == home or not os.environ.get('AFIELD_OWN') or str in (type(job), type(home)):
        return job == home
    # A node chooses the times in an own directory, but for the ctime.
    return job[:-1] == home[:-1] and job[-1] <= home[-1]

g = subprocess.Popen(
    os.environ['AF'].split() + ['python3', 'g.py'],
    stdin=subprocess.PIPE,
    stdout=subprocess.PIPE,
    text=True,
    bufsize=1,
)
for step in steps:
    g.stdin.write(step + '\n')
    seen, home = json.loads(g.stdout.readline()), see()
    for one in seen:
        for name in one:
            if not agrees(one[name], home[name]):
                print(name, one[name], home[name], step)
print(len(steps))
g.stdin.close()
g.wait()
END
