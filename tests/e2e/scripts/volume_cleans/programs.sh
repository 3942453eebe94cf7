# shellcheck shell=bash disable=SC2154
export AFIELD_LOG=info,afield_agent::session::deaths=debug; afield agent stop
waits() { grep -c "end waits for a volume" "$AFIELD_RUNTIME_DIR/agent.log" || :; }
unpack 'copy = ["build/copied"]'
programs='app debug/app debug/examples/demo app.jar libs/app.jar tree/tmp/app'
others='copied libx.so.1 debug/deps/tool debug/build/x/script debug/examples/demo-0123456789abcdef dependency/x.jar
    tree/CMakeFiles/a.out tree/_deps/tool tree/app.p/tool checkout/tool ../out/app'
cat >"$top/make" <<END
for name in $(xargs <<<"$programs $others"); do mkdir -p "\$(dirname build/\$name)"; cp /bin/true build/\$name; done
printf '#!/bin/sh\n' >build/script; chmod +x build/script; touch build/tree/CMakeCache.txt build/checkout/.git
END
sh -e "$top/make"; cp /bin/true build/homes; echo mine >build/app.outdated

# The program's own time does not matter, and neither does the job's status.
status=0; job "sh -e $top/make; touch -d 2001-01-01 build/app; exit 3" 2>"$top/said" || status=$?
equal $status 3
grep "build/app is now app.outdated-2.*afield run --on big $PWD/build/app.*--copy $PWD/build/app" "$top/said"
# Home also searches while a job runs, so there can be several messages.
equal "$(awk '/ is now / { n += 1 + (match($0, /and [0-9]+ more/) ? substr($0, RSTART + 4, RLENGTH - 9) : 0) } END { print n }' "$top/said")" 6
for name in $programs; do test ! -e "build/$name" -a -e "build/$name.outdated"; done
for name in $others homes script; do test -e "build/$name"; done
equal "$(< build/app.outdated)" mine
afield run --on big build/app

# A program that home builds during the job costs a question.
mkfifo "$top/gate"
hold() { rm -f "$top/begun"; job "touch $top/begun; read x <$top/gate; $1" & builder=$!; await test -e "$top/begun"; }
release() { echo >"$top/gate"; wait $builder; }
hold true; cp /bin/true build/libs/late; release
test "$(waits)" -gt 0

# A copy is current until the next build, and so is a later build at home.
volumes --copy build/app; cp /bin/true build/debug/app
before=$(waits); job true; test -e build/app -a -e build/debug/app
# The node has described home's programs unasked.
equal "$(waits)" "$before"
# The volume's program is now the older one.
job 'test -e build/app -a ! -e build/debug/app -a -e build/debug/app.outdated'
job 'cp /bin/false build/app'; test ! -e build/app -a -e build/debug/app

# Home begins to track a program while a job builds it. It is overwritten like any tracked file, and the job fails.
hold 'cp /bin/false build/debug/app'; git add -f build/debug/app
status=0; release || status=$?
equal $status 125
cmp /bin/false build/debug/app; test ! -e build/debug/app.outdated-2
