test "$(afield run --on me@box --contain printenv AFIELD_NODE)" = me@box
says 'did you mean `afield run --on' sh -c 'afield run me@box true || :'
refuses 'the name comes before' afield node add me@box box

# Only the first node is offered as the default, and only on a terminal.
on_terminal() { script -qec "afield node add $1 --options priority=normal" /dev/null; }
afield node add box me@box:22 --options priority=normal; grep -Fx 'address = "ssh://me@box:22"' $config
afield node set box --address you@box; grep -Fx 'address = "ssh://you@box"' $config
on_terminal me@second </dev/null >screen
if grep -e 'default node' -e '^on = ' screen $config; then exit 1; fi
afield node remove box; afield node remove second

says 'Make box the default node' on_terminal me@box <<<n; if grep '^on = ' $config; then exit 1; fi
afield node remove box
says 'afield run COMMAND' on_terminal me@box <<<''; grep -Fx 'on = "box"' $config

sed -i 's|ssh://||' $config; says 'address = "ssh://me@box"' afield config show
