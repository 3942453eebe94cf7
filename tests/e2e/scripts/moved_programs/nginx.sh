mkdir www state
head -c 700 clients.py > www/small
seq 300000 > www/large
echo "daemon off; worker_processes 2; pid state/pid; error_log state/log; events {} http { access_log off; client_body_temp_path state/1; proxy_temp_path state/2; fastcgi_temp_path state/3;
            uwsgi_temp_path state/4; scgi_temp_path state/5; server { listen 127.0.0.1:$PORT; root www; keepalive_requests 1000000; } }" > conf
$AF nginx -p $PWD -e state/log -c conf &
p=$!
await curl -so state/got 127.0.0.1:$PORT/small
python3 clients.py &
c=$!
wander --tree
wait $c
kill -QUIT $p
wait $p
echo $?
rm -r state conf
