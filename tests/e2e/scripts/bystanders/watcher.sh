set -eu
mkdir -p tree/out
inotifywait -rm --format %f tree > events 2> ready &
watcher=$!
await grep -qs established ready

# Each `fstat` needs the new file's inode number.
(cd tree && AFIELD_OWN=. $AF python3 -c 'for n in range(200): open(f"out/part{n}", "w").close()')
: > tree/end
await grep -qx end events
kill $watcher
grep -vx 'part[0-9]*\|out\|end\|\|afield.toml' events | sort -u
rm events ready
