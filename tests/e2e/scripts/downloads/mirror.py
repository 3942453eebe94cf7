"""A proxy that answers for every HTTPS host from the directory `public`.

It logs each request in `requests`. A word in the file `fault` makes it misbehave.
"""

import http.server
import os
import pathlib
import ssl
import subprocess
import sys
import time

HOSTS = [
    "pypi.org",
    "files.pythonhosted.org",
    "static.rust-lang.org",
    "huggingface.co",
    "cdn-lfs.hf.co",
    "private.example",
]


class Handler(http.server.BaseHTTPRequestHandler):
    def do_CONNECT(self) -> None:
        self.send_response(200)
        self.end_headers()
        self.request = context.wrap_socket(self.request, server_side=True)
        self.setup()
        self.handle_one_request()

    def do_GET(self) -> None:
        host, path = self.headers["Host"], self.path.split("?")[0]
        secrets = [name for name in ["Authorization", "Cookie"] if name in self.headers]
        with open("requests", "a") as log:
            print(host + self.path, *secrets, file=log)

        fault = pathlib.Path("fault").read_text()
        file = pathlib.Path("public", host + path + ("index" if path.endswith("/") else ""))
        if fault == "elsewhere":
            self.answer(302, Location="https://private.example/")
        elif host == "huggingface.co":
            self.answer(302, Location="https://cdn-lfs.hf.co/blob?Signature=1")
        elif fault == "missing" or not file.exists():
            self.answer(404)
        elif fault in ["endless", "trickle"]:
            self.answer(200)
            while True:
                self.wfile.write(bytes(1 << 20 if fault == "endless" else 1))
                time.sleep(0 if fault == "endless" else 0.5)
        else:
            data = os.urandom(1 << 20) if fault == "garbage" else file.read_bytes()
            self.answer(200, **{"Content-Length": str(len(data))})
            self.wfile.write(data[: len(data) // 2] if fault == "cut" else data)

    def answer(self, status: int, **headers: str) -> None:
        self.send_response(status)
        for name, value in headers.items():
            self.send_header(name, value)
        self.end_headers()


names = ",".join(f"DNS:{host}" for host in HOSTS)
request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=mirror"
options = f"-keyout key -out certificate -addext basicConstraints=CA:false -addext subjectAltName={names}"
subprocess.run(f"{request} {options}".split(), check=True, capture_output=True)
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain("certificate", "key")
server = http.server.ThreadingHTTPServer((sys.argv[1], int(sys.argv[2])), Handler)
print("listening", flush=True)
server.serve_forever()
