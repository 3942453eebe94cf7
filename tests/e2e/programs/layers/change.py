"""Tries every way to change the files in the arguments, and fails if one works."""
import os
import sys
from pathlib import Path

Path('own').touch()
for path in map(Path, sys.argv[1:]):
    assert path.parent.is_dir(), path
    operations = [
        (open, path, 'a'), (os.truncate, path, 0), (os.chmod, path, 0o755), (os.unlink, path), (os.mkdir, path),
        (os.mkfifo, path), (os.symlink, 'own', path), (os.link, 'own', path), (os.link, path, 'moved'),
        (os.rename, 'own', path), (os.rename, path, 'moved'), (os.unlink, 'alias'),
    ]
    operations += [(os.rename, parent, f'{parent}-moved') for parent in path.parents]
    for function, *arguments in operations:
        try:
            function(*arguments)
        except OSError:
            continue
        sys.exit(f'{function.__name__}{arguments} succeeded')
