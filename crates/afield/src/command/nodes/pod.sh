# The first process of a node's pod. It ends the pod once nothing else runs there.
drain() {
    idle_max=1
    for pid in $(cut -d ' ' -f 2 ~/.cache/afield/node-*/daemon /tmp/afield-node-*/node-*/daemon); do kill -USR1 "$pid"; done
} 2> /dev/null

# Only this process gets SIGTERM, and the container ends with it.
trap drain TERM
idle=0 idle_max=60
while [ $idle -lt $idle_max ]; do
    sleep 1
    set -- /proc/[0-9]*
    if [ $# -gt 1 ]; then idle=0; else idle=$((idle + 1)); fi
done
