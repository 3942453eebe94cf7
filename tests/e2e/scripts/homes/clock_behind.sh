# shellcheck shell=bash disable=SC2154
afield agent start
AFIELD_TEST_CLOCK_OFFSET_MS=-1500 add
$there afield trust limit "$(afield key --fingerprint)" volumes=yes
mkdir project
cd project || exit
printf 'output: source\n\tcp source output\n' > Makefile

for side in 1 2; do
    echo "home $side" > source
    sleep 0.02
    make -s
    afield run --on big --own . --node-volume build sh -ec '
        for number in $(seq 10); do
            sleep 0.02
            echo $number > source
            make -s
            cmp source output
        done'
    sleep 0.02
done
