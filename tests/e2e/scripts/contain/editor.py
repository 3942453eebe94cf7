"""Usage: editor.py SERVER... Opens main.c as an editor does, and prints its diagnostics and where ANSWER is defined."""

import json
import os
import subprocess
import sys
from pathlib import Path

server = subprocess.Popen(sys.argv[1:], stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)


def send(method, params, **fields):
    body = json.dumps({"jsonrpc": "2.0", "method": method, "params": params, **fields}).encode()
    server.stdin.write(b"Content-Length: %d\r\n\r\n%s" % (len(body), body))
    server.stdin.flush()


def receive(key, value):
    while True:
        length = int(server.stdout.readline().split(b":")[1])
        server.stdout.readline()
        message = json.loads(server.stdout.read(length))
        if message.get(key) == value:
            return message


def call(method, params):
    send(method, params, id=method)
    return receive("id", method)["result"]


source = Path("main.c").absolute()
document = {"uri": source.as_uri()}
call("initialize", {"processId": os.getpid(), "rootUri": source.parent.as_uri(), "capabilities": {}})
send("initialized", {})
send("textDocument/didOpen", {"textDocument": {**document, "languageId": "c", "version": 1, "text": source.read_text()}})

diagnostics = receive("method", "textDocument/publishDiagnostics")["params"]["diagnostics"]
position = {"line": 1, "character": source.read_text().splitlines()[1].index("ANSWER")}
places = call("textDocument/definition", {"textDocument": document, "position": position})
print(len(diagnostics), *(place["uri"].removeprefix(source.parent.as_uri()) for place in places))

call("shutdown", None)
send("exit", None)
sys.exit(server.wait())
