"""A job claims tasks in its own tree, and submits them to another job on its node. A process at home breaks the promise."""
import itertools, os, socket, subprocess, sys

def server():
    listener = socket.create_server(("127.0.0.1", 0))
    print(listener.getsockname()[1], flush=True)
    connection = listener.accept()[0]
    try:
        while task := connection.recv(99):
            os.write(1, task)
            connection.send(b".")
    except ConnectionError:
        pass

def worker(port):
    connection = socket.create_connection(("127.0.0.1", int(port)))
    os.mkdir("claims")
    for task in range(40):
        try: os.mkdir(f"claims/{task}")
        except FileExistsError: continue
        connection.send(b"%d\n" % task)
        connection.recv(1)

def home(*afield):
    this = ["python3", "-S", "submit.py"]
    ledger = subprocess.Popen([*afield, *this, "server"], stdout=subprocess.PIPE, text=True)
    job = subprocess.Popen([*afield, "--own", "claims", *this, "worker", ledger.stdout.readline()], stderr=subprocess.DEVNULL)
    done = [int(line) for line in itertools.islice(ledger.stdout, 15)]

    for task in range(40):
        try: os.mkdir(f"claims/{task}")
        except FileExistsError: continue
        done.append(task)
    done += map(int, ledger.stdout)
    assert job.wait() in (0, 125) and ledger.wait() == 0
    assert len(done) == len(set(done)), done

globals()[sys.argv[1]](*sys.argv[2:])
