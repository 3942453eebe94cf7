afield agent start
AFIELD_TEST_CLOCK_OFFSET_MS=-3630000 add
says "clock of node big is 1 h behind home's.*timedatectl" afield run --on big true
says 'without +synchronized clock: it is 1 h behind' afield doctor big
says 'clock of node big' env AFIELD_GO=true afield run --spread --on big sh -c '/bin/true; /bin/true; :'
test $(grep -c clock said) = 1
test -z "$(afield run --on embedded true 2>&1)"

start_job env 2> >(cat > moved)
afield checkpoint $job -o saved
afield move $job big
await grep -q 'clock of node big' moved
finish_job
mkfifo gate
afield restore saved --on big 2> restored & job=$!
await grep -q 'clock of node big' restored
kill $job
