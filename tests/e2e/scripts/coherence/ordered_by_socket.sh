cat > s.py << 'END'
import socket, os, sys

s = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
if sys.argv[1] == 'home':
    s.bind('new')
    s.listen()
    os.rename('new', 'sock')
    c = s.accept()[0]
    for i in range(40):
        open('n', 'w').write(str(i))
        os.rename('n', 'v%d' % (i % 3))
        open('w', 'a').write('x')
        if i % 2:
            os.unlink('v%d' % ((i + 1) % 3)) if os.path.exists('v%d' % ((i + 1) % 3)) else None
        c.send(b'x')
        print(c.recv(9999).decode())
else:
    s.connect('sock')
    while s.recv(9):
        s.send(
            repr(
                [open('v%d' % i).read() if os.path.exists('v%d' % i) else None for i in range(3)]
                + [os.stat('w').st_size, sorted(n for n in os.listdir('.') if n[0] == 'v')]
            ).encode()
        )
END
python3 s.py home &
await test -S sock
$AF python3 s.py guest
wait
