as() {
    echo "env XDG_CONFIG_HOME=$PWD/$1/config XDG_CACHE_HOME=$PWD/$1/cache XDG_STATE_HOME=$PWD/$1/state AFIELD_RUNTIME_DIR=$PWD/$1"
}
for who in a b 1 2 3; do mkdir -m 700 $who; done
for node in 1 2 3; do
    for home in a b; do
        $(as $node) $AFIELD trust admit --options priority=normal $($(as $home) $AFIELD key --fingerprint) home $home > /dev/null
    done
    $(as $node) $AFIELD node --share --listen 127.0.0.1:0 > node$node &
    eval node$node=$!
    await grep -q listening node$node
    for home in a b; do
        $(as $home) $AFIELD trust add n$node $(sed -n 's/^listening on //p' node$node) $($(as $node) \
            $AFIELD key --fingerprint) > /dev/null
    done
done
