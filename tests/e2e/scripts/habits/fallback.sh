applies --fallback; AFIELD_FALLBACK=1 applies
job --fallback sh -c 'echo node >build/out'; test ! -e build/out
refuses 'remove --fallback' job --fallback --contain true
refuses 'remove --fallback' job --fallback --node-volume other true

# As cargo's runner, afield gets a program that home has built.
mkdir -p build; applies --fallback
cp /bin/echo build
ignored 'because of --fallback, since home has its own files in `build`' --fallback
says '^built' job --fallback build/echo built
rm build/echo

kill $node; wait $node
says 'running at home instead of on big' job --fallback sh -c 'echo "home$AFIELD_NODE" >>build/out'
test $(grep -c 'running at home' said) = 1; test "$(cat build/out)" = home
