import os, resource, signal
resource.setrlimit(resource.RLIMIT_FSIZE, (999, 999))
parent, (reader, writer) = os.getpid(), os.pipe()
if os.fork():
    print(os.write(writer, bytes(2_000_000)))
    os.close(writer)
    os.wait()
else:
    os.close(writer)
    while os.read(reader, 99999): os.kill(parent, signal.SIGWINCH)
