seq 20000 > input
mkfifo ready go
# Another account's process of the same name would count as a fork that may share the files.
ln -s $BIN/moved_files moved$$
./moved$$ < go > ready & pid=$!
exec 3> go 4< ready
read line <&4
rm moved$$
[[ $AF != *' run'* ]] || $BIN/afield move $pid node > /dev/null || exit
echo >&3
cat <&4
wait $pid || exit

[[ $AF != *' run'* ]] || $BIN/afield explain --json $pid | python3 -c '
import json, sys
causes = json.load(sys.stdin)["all"]["causes"]
assert sum(cause["trips"] for cause in causes.values()) < 200, causes'
