# The second reader opens the pipe only after the guest has begun, so home cannot expect it.
mkfifo turn back end
{ echo $BASHPID > writer; seq 9999; exec cat end; } |
    $AF $BIN/open_files turns > rest 2> said 3> end &
read < turn
head -c 500 "/proc/$(< writer)/fd/1" > /dev/null
echo > back

if wait $!; then
    seq 1101 1200 | cmp - rest
else
    [ $? = 125 ] && grep -q 'another process has read' said
fi && rm -f writer said rest
