$AF $BIN/own_queries repeat > /dev/null & pid=$!
wait $pid || exit
[[ $AF = *' run'* ]] || exit 0
# Prints the calls that went home in more than a few of the 100 rounds.
$BIN/afield explain --json $pid | python3 -c '
import json, sys
calls = json.load(sys.stdin)["all"]["causes"]["home_call"]["operations"]
assert "times" in calls
for name, call in calls.items():
    if call["trips"] > 20: print(name, call)'
