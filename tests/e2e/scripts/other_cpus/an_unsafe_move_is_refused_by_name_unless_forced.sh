start
move node 2>&1 | grep -c 'lacks sse4_2; .*--force'
where
move node --force
where
move home
stop
afield nodes | grep -A1 "^  Linux $(uname -r), " | grep -c "needs --portable to move there, because the node lacks sse4_2"
afield nodes --json | grep -o 'can_move[^,]*' | sort
