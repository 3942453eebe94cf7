# bash reads this in place of ~/.bashrc.
exec @DESCRIPTOR@<&-
if [[ -e ~/.bashrc ]]; then . ~/.bashrc; fi

# Themes set PS1 before each prompt, so this runs after them each time. A prompt that names the variable is left alone.
__afield_prefix=${AFIELD_NODE:+(${AFIELD_NODE//[^[:alnum:]@:._\/-]/?}) }
__afield_hook='[[ ${PS1-} == *AFIELD_NODE* || ${PS1-} == *"${__afield_prefix-}"* ]] || PS1=$__afield_prefix${PS1-}'
if ((BASH_VERSINFO[0] * 100 + BASH_VERSINFO[1] >= 501)) && [[ -n ${PROMPT_COMMAND[1]+set} ]]; then
    PROMPT_COMMAND+=("$__afield_hook")
else
    PROMPT_COMMAND=${PROMPT_COMMAND:+$PROMPT_COMMAND$'\n'}$__afield_hook
fi
unset __afield_hook
