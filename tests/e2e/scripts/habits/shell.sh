# Needs $shell. Each user's prompt is rebuilt after every command, as by a theme.
mkdir -p $top/user/{fish,zsh}; cp -a $XDG_CONFIG_HOME/afield $top/user
echo 'greeting=hello; PROMPT_COMMAND='\''PS1="mine$?> "'\' >$top/user/.bashrc
echo 'greeting=hello' >$top/user/zsh/.zshenv
echo 'theme() { PS1="mine%?> " }; precmd_functions=(theme)' >$top/user/zsh/.zshrc
echo 'set greeting hello; function fish_prompt; echo "mine$status> "; end' >$top/user/fish/config.fish
export HOME=$top/user XDG_CONFIG_HOME=$top/user ZDOTDIR=$top/user/zsh TERM=dumb
user_shell=$(command -v $shell)

job true; mkfifo keys; exec 7<>keys
session() {
    : >screen; script -qfec "env SHELL=$user_shell afield shell $*" /dev/null <keys >screen & terminal=$!
    await grep -aF '(big) mine0> ' screen
    echo 'echo $greeting $AFIELD_NODE $ZDOTDIR >build/out; false' >&7
    await grep -aF '(big) mine1> ' screen
    echo 'exit 7' >&7
    wait $terminal || status=$?; test $status = 7; unset status
    if grep -aE 'afield: |\(big\) \(big\)' screen; then exit 1; fi
}
session big
test ! -e build/out; test "$(job cat build/out)" = "hello big $ZDOTDIR"

# The default node is used, whatever the settings for other jobs.
afield node set big --default; mkdir -p build
AFIELD_SPREAD=1 AFIELD_FALLBACK=1 session --no-project
test -s build/out
