# zsh has no option for a startup file. This script gives the shell $1 a temporary ZDOTDIR, whose .zshenv restores the user's.
# A system-wide zshenv that sets ZDOTDIR bypasses it, and the prompt then stays as it is.
descriptor=@DESCRIPTOR@
exec {descriptor}<&-
directory=$(mktemp -d) || exec "$1"

restore='unset ZDOTDIR'
[[ -z ${ZDOTDIR+set} ]] || restore="export ZDOTDIR=${(q)ZDOTDIR}"
print -rl -- "command rm -r ${(q)directory}" "$restore" '
# Themes set PS1 before each prompt, so this runs after them each time. A prompt that names the variable is left alone.
__afield_prompt() {
    emulate -L zsh
    local prefix=${AFIELD_NODE:+"(${AFIELD_NODE//[^[:alnum:]@:._\/-]/?}) "}
    [[ $PS1 == *AFIELD_NODE* || $PS1 == *"$prefix"* ]] || PS1=$prefix$PS1
    precmd_functions=(${precmd_functions:#__afield_prompt} __afield_prompt)
}
# A scheduled command runs after all startup files and hooks, just before the first prompt.
sched +0 __afield_prompt

if [[ -r ${ZDOTDIR-$HOME}/.zshenv ]]; then source "${ZDOTDIR-$HOME}/.zshenv"; fi' > $directory/.zshenv

ZDOTDIR=$directory exec "$1"
