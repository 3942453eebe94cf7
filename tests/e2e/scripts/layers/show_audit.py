import json, os
for line in map(json.loads, open("log")):
    path = os.path.relpath(os.fsdecode(bytes(line.get("path_bytes", line["path"].encode()))))
    if path.startswith("d/"): print(ascii(path[2:])[1:-1], line["access"], line["program"])
