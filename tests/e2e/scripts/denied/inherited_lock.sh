# A job inherits two descriptors of a file on which it holds a record lock. Closing either would release the lock.
cat > probe.py <<'END'
import fcntl
try:
    fcntl.lockf(open("file", "r+"), fcntl.LOCK_EX | fcntl.LOCK_NB)
    print("released")
except BlockingIOError:
    print("held")
END
deny_proc listen fdinfo python3 -c 'import fcntl, os
fcntl.lockf(7, fcntl.LOCK_EX)
os.execvp("afield", ["afield", "run", "--on", "node", "sh", "-c", "python3 probe.py; exit"])' 7> file 8>&7
