record='perf record -N -e cpu-clock -o data true'
add
for options in '--on big' '--on big --contain'; do
    refuses 'refused perf_event_open.*--contain' afield run $options $record
done
test "$(afield run --contain $record || echo $?)" = "$($record || echo $?)"
