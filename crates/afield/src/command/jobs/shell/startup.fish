# fish reads this after its configuration. A prompt that names the variable is left alone.
if set -q AFIELD_NODE; and functions -q fish_prompt; and not functions fish_prompt | string match -q '*AFIELD_NODE*'
    functions --copy fish_prompt __afield_prompt
    function fish_prompt
        # The user's prompt runs first, while $status is still that of the last command.
        printf '(%s) %s' "$AFIELD_NODE" (__afield_prompt | string collect)
    end
end
