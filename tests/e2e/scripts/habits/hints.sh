add
refuses "did you mean .afield run --on big sh -c 'ls \| wc'" afield run --on big 'ls | wc'
refuses "did you mean .afield run --on big env 'A=1' printenv A" afield run --on big A=1 printenv A
cp /bin/true 'bin/a b'; test -z "$(afield run --on big 'a b' 2>&1)"

test "$(afield recover --on big)" = 'no undelivered writes are saved'
printf '#!/bin/sh\necho "ssh: connect to host box: Connection refused" >&2; exit 255\n' >bin/ssh
refuses 'me@box: ssh: connect to host' afield run --on me@box true
