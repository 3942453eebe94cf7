# A shell is told once of each project whose volume its container lacks.
# shellcheck shell=bash disable=SC2154
mkdir -p "$top"/{user,other/below,nested,later}; cp -a "$XDG_CONFIG_HOME/afield" "$top/user"
export HOME=$top/user XDG_CONFIG_HOME=$top/user TERM=dumb
for name in other nested later; do cp afield.toml "../$name"; done
for name in other nested; do env -C "../$name" afield init --approve; done
ln -s other/below ../link

echo 'own = ["src"]' >>afield.toml; afield init --approve
job true; mkfifo keys "$top/go"; exec 7<>keys
script -qfec "env SHELL=$(command -v bash) afield shell big" /dev/null <keys >screen & terminal=$!
# A stall can add notices about the link.
has_warnings() { [ "$(grep -ac 'afield: .*container lacks' screen)" = "$1" ]; }
# enter COMMAND COUNT: types the command, and expects that many warnings in all.
enter() {
    printf '%s\n' "$1" "echo step-\$AFIELD_NODE-$((++step))" >&7
    await grep -aq "step-big-$step" screen
    await has_warnings "$2"
}
step=0

enter 'cd src' 0
enter "cd $top" 0

# The warning does not wait for the command's end.
echo "cd link && cat $top/go" >&7
await grep -a "lacks the volume .build. of $top/other/afield.toml.*afield shell. in $top/other" screen
echo >"$top/go"
enter "cd $top/main" 1
enter "cd $top/other" 1
echo "cd $top/other" | SHELL=/bin/sh afield shell big 2>&1 | grep 'container lacks'
enter "sh -c 'cd $top/nested'" 2

# A project without volumes is only slow, so a command may run there.
mkdir ../plain; echo 'own = ["."]' >../plain/afield.toml; env -C ../plain afield init --approve
enter "cd $top/plain && afield run touch ran" 2
await grep -a "does not have the entries of .own. in $top/plain/afield.toml" screen
test -e ../plain/ran

# A file counts once it is approved, and so does a new volume of the shell's own project.
enter "cd $top/later" 2
env -C ../later afield init --approve
await has_warnings 3
enter "cd $top/main" 3
printf '%s\n' 'contain = true' 'volumes = ["build", "more"]' >afield.toml; afield init --approve
await has_warnings 4

# So does an entry that the shell has and the file has lost.
printf '%s\n' 'contain = true' 'volumes = ["build"]' >afield.toml; afield init --approve
await grep -a 'this shell still has .src. in .own.' screen
echo 'exit 0' >&7; wait $terminal
has_warnings 4
