# Needs $shell. Each command leaves a file, so that the shell has shown the prompt after the previous one.
# shellcheck shell=bash disable=SC2154
mkdir -p "$top"/{user,other/below,later}; cp -a "$XDG_CONFIG_HOME/afield" "$top/user"; touch "$top/user/.zshrc"
export HOME=$top/user XDG_CONFIG_HOME=$top/user TERM=dumb
cp afield.toml ../other; cp afield.toml ../later; env -C ../other afield init --approve
ln -s other/below ../link

job true; mkfifo keys; exec 7<>keys
script -qfec "env SHELL=$(command -v "$shell") afield shell big" /dev/null <keys >screen & terminal=$!
# enter COMMAND COUNT: types the command, and expects that many warnings in all.
enter() {
    printf '%s\n' "$1" "touch $top/entered" >&7
    await rm "$top/entered"
    echo "echo step-\$AFIELD_NODE-$((++step))" >&7
    await grep -aq "step-big-$step" screen
    equal "$(grep -ac 'afield: ' screen || :)" "$2"
}
step=0

enter 'cd src' 0
enter "cd $top" 0
enter 'cd link' 1
grep -a "lacks the volume .build. of $top/other/afield.toml.*afield shell. in $top/other" screen
enter "cd $top/main" 1
enter "cd $top/other" 1

# A file counts once it is approved, and so does a new volume of the shell's own project.
enter "cd $top/later" 1
env -C ../later afield init --approve
enter true 2
enter "cd $top/main" 2
printf '%s\n' 'contain = true' 'volumes = ["build", "more"]' >afield.toml; afield init --approve
enter true 3
enter 'env | grep -c AFIELD_SHELL >count' 3
equal "$(cat count)" 0
echo 'exit 0' >&7; wait $terminal
