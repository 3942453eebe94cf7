# shellcheck shell=bash disable=SC2154
unpack
job 'echo first >build/old'
equal "$(git status --porcelain; output 'cat build/old')" first
folder=$(stored | head -n 1)

# Home has never had anything of its own there.
for clean in 'rm -r build' 'rm -r build/*; touch build/own' 'afield agent stop; git clean -xfdq'; do
    job "mkdir build/closed; echo '$clean' >build/closed/name; chmod 500 build/closed"
    eval "$clean"
    says 'build has been cleaned at home, so its volume on big starts empty' job 'test -z "$(ls -A build)"'
    grep -q "$folder/aside" "$top/said"
    equal "$(cat "$folder/aside/closed/name")" "$clean"
done
test ! -e "$folder/aside/old"

# An empty volume leaves those files alone, and jobs that start together empty it once.
rm -r build; equal "$(output 'touch build/old')" ''
test -e "$folder/aside/closed"
rm -r build; pids=()
for name in a b c; do job "touch build/$name" & pids+=($!); done
for pid in "${pids[@]}"; do wait "$pid"; done
equal "$(job 'echo build/*'; ls "$folder/aside")" $'build/a build/b build/c\nold'

says 'build \(and .* set aside\)' volumes
refuses 'no terminal' volumes --prune
volumes --prune --yes
test ! -e "$folder/aside" -a -e "$folder/data/a"

# Release 0.7.0 records no clean.
cut -d ' ' -f 1-4 "$folder/project" >"$top/record"; cp "$top/record" "$folder/project"
afield agent stop; rm -r "${XDG_STATE_HOME:-$HOME/.local/state}/afield/cleans"
equal "$(output 'echo build/*')" 'build/a build/b build/c'

# A job of the former project would mix its outputs with the new ones.
mkfifo "$top/gate"; job "touch $top/begun; read x <$top/gate" & former=$!
await test -e "$top/begun"
mv "$top/main" "$top/former"; unpack
refuses 'still uses volume.*afield stop' job true
echo >"$top/gate"; wait $former
says 'has been replaced, so its volume on big starts empty' job 'test ! -e build/a'

volumes --remove build
test ! -e "$folder"
