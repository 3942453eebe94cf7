add
test "$(afield run --on big --contain sh -c 'afield run printenv AFIELD_NODE')" = big
test "$(AFIELD_NODE=stale afield run --on home --contain printenv AFIELD_NODE)" = embedded
test "$(afield run --on any --contain printenv AFIELD_NODE)" = big
if afield run --on big printenv AFIELD_NODE; then exit 1; fi

test "$(echo 'echo $AFIELD_NODE; echo "echo \$AFIELD_NODE" | afield shell' | SHELL=bash afield shell big)" = $'big\nbig'
refuses 'absent: No such file' env SHELL=absent afield shell big
