"""A write to a pipe is half done from `ready` until `go`."""
import os, select, time
reader, writer = os.pipe()
if os.fork() == 0: os._exit(os.write(writer, bytes(2_000_000)) != 2_000_000)
os.close(writer)
select.select([reader], [], [])
os.mkdir('ready')
while not os.path.exists('go'): time.sleep(0.02)
print(len(open(reader, 'rb').read()), os.wait()[1])
