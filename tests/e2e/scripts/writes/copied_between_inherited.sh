seq 3000 > f
$AF python3 -c 'import os, sys
f, g = os.open("f", os.O_RDWR), os.open("g", os.O_RDWR | os.O_CREAT)
for one, other in (f, 1), (0, g), (0, 1), (f, g), (f, 3), (1, g), (f, 4):
    try: print(os.copy_file_range(one, other, 5000), os.copy_file_range(one, other, 1 << 20), file=sys.stderr)
    except OSError as error: print(error, file=sys.stderr)' < f > out 3>> added 4> >(
    cat > piped
    : > ended
)
$AF cat f f > both
await test -e ended
rm ended
md5sum f g out added piped both
