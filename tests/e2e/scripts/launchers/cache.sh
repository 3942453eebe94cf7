afield node add box ssh://box --options priority=normal,cache=20G
says "\"cache_bytes_max\": $((20 << 30))" afield nodes --json

printf '[contents]\nbytes_max = "1G"\n' >n/afield/config.toml
afield node set box cache=30G
says 'box caches only 1.0 GiB: raise `contents.bytes_max`' afield nodes --timeout 100
