mkdir www
cp large www
/usr/sbin/sshd -D -e -f sshd_config 2> log &
until_served
P=$!
python3 -m http.server -b 127.0.0.1 -d www $((PORT + 1)) 2> /dev/null &
W=$!
until_served $((PORT + 1))
$AF ssh -F config -N -L 127.0.0.1:$((PORT + 2)):127.0.0.1:$((PORT + 1)) 127.0.0.1 &
until_served $((PORT + 2))
curl -s http://127.0.0.1:$((PORT + 2))/large | cmp - large && echo same
await not kill $! 2> /dev/null
wait $!
kill $W $P
wait
rm -r www
