refuses 'unknown node `lab1`' afield run --on 'lab[1-2]' true
says 'no such node is saved' afield run --fallback --on 'lab[1-2]' true
says 'everything runs here' afield run --fallback --spread --on lab1 true
AFIELD_SCHEDULING_COMPUTE_AT_HOME=0 refuses 'unknown node' afield run --fallback --on lab1 true
refuses 'backwards' afield run --on 'lab[2-1]' true

for name in big lab1 lab2; do
    printf '[node.%s]\naddress = "ssh://%s"\noptions = "priority=normal"\n' $name $name
done >$config
afield doctor | grep 'trusted nodes: big, lab1, lab2$'
test "$(checked afield nodes --timeout 100 'lab[1,2]' | awk '$2 == "open" { print $1 }' | xargs)" = 'lab1 lab2'
afield run --spread --on 'lab[1,2],lab1' true

for option in --stay --queue '--device /dev/zero:/dev/other'; do
    start_job afield run $option --fallback --on 'lab[2-3]'
    says ' lab2 ' afield ps
    finish_job
done
if afield ps --links | grep big; then exit 1; fi
