launcher '[scheduling]' 'compute_at_home = false'

# The first run blocks in `open`.
mkfifo a.h
echo '#include "a.h"' > a.c
afield run --spread -- sh -c 'gcc -c a.c; true' 2> spread &
job=$!
await eval 'afield ps | grep -q cc1'
touch queued
kill_node
await grep 'again when a node has a free CPU' spread
rm a.h
echo 'int a;' > a.h
await requested 2
[ ! -e a.o ]
rm queued
wait $job
[ -e a.o ]
[ "$(checked afield log | grep -c " start .* on cluster.*gcc -c")" = 2 ]
