# Has afield check each afield.toml that the shell meets. An argument marks the present one as settled instead.
set -g __afield_program $AFIELD_SHELL_PROGRAM
set -e AFIELD_SHELL_PROGRAM
function __afield_project --on-event fish_prompt
    if test "$PWD" != "$__afield_directory"
        set -g __afield_directory $PWD
        set -g __afield_root (builtin pwd -P 2>/dev/null | string collect)
        set -l root "$__afield_root"
        while string match -q '*/*' -- "$root"; and not test -f "$root/afield.toml"
            set root (string replace -r '/[^/]*$' '' -- "$root" | string collect)
        end
        test -z "$root"; or set -g __afield_root $root
    end

    test -f "$__afield_root/afield.toml" -a -r "$__afield_root/afield.toml"; or return 0
    read -lz text <"$__afield_root/afield.toml"
    set text "<$__afield_root>$text"
    contains -- $text $__afield_settled; and return 0
    if set -q argv[1]; or $__afield_program @SUBCOMMAND@ $__afield_root; or test $status != 1
        set -ga __afield_settled $text
    end
end
if @IS_SETTLED@
    __afield_project settled
end
