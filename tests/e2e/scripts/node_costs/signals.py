import os, signal, threading
signal.signal(signal.SIGURG, lambda *_: None)
signal.alarm(1000)
reader, writer = os.pipe()
if (child := os.fork()) == 0: os.read(reader, 1); os._exit(0)
for _ in range(60): threading.Thread(target=os.waitid, args=(os.P_PID, child, os.WEXITED | os.WNOWAIT)).start()
for _ in range(2000): signal.raise_signal(signal.SIGURG)
os.write(writer, b'x')
