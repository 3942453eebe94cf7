# shellcheck shell=bash disable=SC2154
has_said() { [ "$(grep -ac "$1" "$top/screen")" = "$2" ]; }
enter() { echo "$1 && echo step-\$AFIELD_NODE-$((++step))" >&7; await grep -aq "step-big-$step" "$top/screen"; }
unpack
mkfifo "$top/keys"; exec 7<>"$top/keys"
script -qfec "env TERM=dumb SHELL=/bin/sh afield shell big" /dev/null <"$top/keys" >"$top/screen" & terminal=$!
step=0

for count in 1 2; do
    enter 'touch build/old'
    await test -d build/afield-volume
    rm -r build
    await has_said 'volume on big starts empty' $count
    enter 'test ! -e build/old'
done

enter 'touch out/model'; rm -r out
await has_said 'this shell still has the files' 1
enter 'test -e out/model'

mkdir build; cp /bin/true build/app
enter 'cp /bin/false build/app'
await has_said 'build/app is now app.outdated' 1
test ! -e build/app

# The shell ends right after a build.
rm -r build; await has_said 'volume on big starts empty' 3
echo 'touch build/last; exit 0' >&7; wait $terminal
await test -d build/afield-volume
