mkdir -p w/a/b w/other
mkfifo to from
cat > guest.py << 'END'
import ctypes, os, sys
libc = ctypes.CDLL(None, use_errno=True)
GETCWD = {"x86_64": 79, "aarch64": 17}[os.uname().machine]
def where():
    room = ctypes.create_string_buffer(4096)
    length = libc.syscall(GETCWD, room, 4096)
    if length < 0: return os.strerror(ctypes.get_errno())
    path = room.value.decode()
    assert length == len(path) + 1
    short = libc.syscall(GETCWD, room, length - 1), os.strerror(ctypes.get_errno())
    return path.partition('/w/')[2], short
def see():
    print(where(), flush=True)
    if os.fork() == 0: print(where(), flush=True); os._exit(0)
    os.wait(); print('seen', flush=True)
see()
for line in sys.stdin: exec(line); see()
END
(cd w/a/b && $AF python3 ../../../guest.py < ../../../to > ../../../from) &
exec 4> to 5< from
hear() { while read -r x <&5 && [ "$x" != seen ]; do echo "$x"; done; }
hear
for change in : 'mv w/a w/c' 'mv w/c/b w/d' 'mkdir w/a; mv w/d w/a/e' 'mkdir w/d' \
    'mv w/a w/x; mkdir -p w/a/e' 'rmdir w/x/e' :; do
    eval "$change"
    echo >&4
    hear
done
for change in 'os.chdir("/"); print(where())' "os.chdir('$PWD/w/other')" 'os.mkdir("s"); os.chdir("s")' \
    'os.rename("../s", "../t")' 'os.rename("../../other", "../../moved")' \
    'os.chdir(os.open("../../x", os.O_RDONLY))' 'os.symlink("x", "../link"); os.chdir("../link")' \
    'os.rmdir("../x")'; do
    echo "$change" >&4
    hear
done
exec 4>&-
wait $!
echo $?
rm -r w to from guest.py
