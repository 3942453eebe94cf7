# Has afield check each afield.toml that the shell meets. $1 marks the present one as settled instead.
# This goes between single quotes, and so must have none.
typeset -g __afield_program=$AFIELD_SHELL_PROGRAM __afield_directory= __afield_root= __afield_settled=
unset AFIELD_SHELL_PROGRAM
__afield_project() {
    emulate -L zsh
    local root text
    if [[ $PWD != "$__afield_directory" ]]; then
        __afield_directory=$PWD root=${PWD:A}
        while [[ $root == */* && ! -f $root/afield.toml ]]; do root=${root%/*}; done
        __afield_root=${root:-${PWD:A}}
    fi

    [[ -f $__afield_root/afield.toml && -r $__afield_root/afield.toml ]] || return 0
    text="<$__afield_root>$(<$__afield_root/afield.toml)</>"
    [[ $__afield_settled != *"$text"* ]] || return 0
    if [[ -n $1 ]] || $__afield_program @SUBCOMMAND@ $__afield_root || (($? != 1)); then __afield_settled+=$text; fi
}
if @IS_SETTLED@; then __afield_project settled; fi
