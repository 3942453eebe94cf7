# Has afield check each afield.toml that the shell meets. $1 marks the present one as settled instead.
__afield_program=$AFIELD_SHELL_PROGRAM __afield_directory='' __afield_root='' __afield_settled=''
unset AFIELD_SHELL_PROGRAM
__afield_project() {
    local root text=''
    if [[ $PWD != "$__afield_directory" ]]; then
        __afield_directory=$PWD
        __afield_root=$(builtin pwd -P 2>/dev/null) || :
        root=$__afield_root
        while [[ $root == */* && ! -f $root/afield.toml ]]; do root=${root%/*}; done
        __afield_root=${root:-$__afield_root}
    fi

    [[ -f $__afield_root/afield.toml ]] || return 0
    { IFS='' read -r -d '' text <"$__afield_root/afield.toml"; } 2>/dev/null || :
    text="<$__afield_root>$text</>"
    [[ $__afield_settled != *"$text"* ]] || return 0
    if [[ ${1-} ]] || "$__afield_program" @SUBCOMMAND@ "$__afield_root" || (($? != 1)); then __afield_settled+=$text; fi
}
if @IS_SETTLED@; then __afield_project settled; fi
