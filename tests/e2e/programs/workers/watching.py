"""A worker takes as many MiB as the file `size` says. Its parent writes what psutil shows to the file `seen`."""
import os, time
from pathlib import Path

import psutil

Path('size').write_text('0')
worker, data = os.fork(), b''
if worker == 0:
    Path(f'started.{os.getpid()}').touch()
while not os.path.exists('enough'):
    if worker:
        process = psutil.Process(worker)
        Path('new').write_text(f'{process.memory_info().rss >> 20} {process.memory_full_info().uss >> 20}\n')
        os.rename('new', 'seen')
    elif (size := int(Path('size').read_text() or 0) << 20) != len(data):
        data = b'x' * size
    time.sleep(0.05)
