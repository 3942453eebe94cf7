add
test "$(afield run --on big --contain sh -c 'afield run printenv AFIELD_NODE')" = big
test "$(AFIELD_NODE=stale afield run --on home --contain printenv AFIELD_NODE)" = embedded
test "$(afield run --on any --contain printenv AFIELD_NODE)" = big
if afield run --on big printenv AFIELD_NODE; then exit 1; fi

test "$(echo 'echo $AFIELD_NODE; echo "echo \$AFIELD_NODE" | afield shell' | SHELL=bash afield shell big)" = $'big\nbig'
refuses 'absent: No such file' env SHELL=absent afield shell big

# The shell takes the options of a job.
mkdir kept
echo 'touch kept/file || echo refused' | SHELL=bash afield shell big --read-only kept 2>&1 | grep -x refused
refuses 'name it only once' env SHELL=true afield shell big --publish 8000 --home-port 8000
