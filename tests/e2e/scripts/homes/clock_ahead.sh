# shellcheck shell=bash disable=SC2154
# The offset applies to the times that the node reports. The jobs add it to those that they read themselves.
afield agent start
AFIELD_TEST_CLOCK_OFFSET_MS=700 add
$there afield trust limit "$(afield key --fingerprint)" volumes=yes
mkdir project
cd project || exit

for own in . elsewhere; do
    touch rewritten appended updated touched copied
    afield run --on big --own $own --node-volume build sh -ec '
        touch -d "@$(date -d "0.68 seconds" +%s.%N)" build/output
        echo > rewritten; echo >> appended; echo 1<> updated; touch touched; cp /bin/sh copied; : > created; mkdir made
        for name in rewritten appended updated touched copied created made; do
            test $name -nt build/output || { echo "$name is too old" >&2; exit 1; }
        done'
    touch after
    equal "$(find . -newer after)" ''
    rm -r created made
done

# An edit right after a job is newer than its outputs.
afield run --on big --node-volume build sh -c 'touch -d "@$(date -d "0.68 seconds" +%s.%N)" build/output'
touch edited
afield run --on big --node-volume build test edited -nt build/output
