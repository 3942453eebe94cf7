# The node's cache directory is shared with home and with another machine.
share
mkdir local bin
touch config.toml
cat > bin/ssh <<END
#!/bin/sh
while [ "\$1" != -- ]; do shift; done; shift 2
XDG_CACHE_HOME=$W/shared SLURM_TMPDIR=$W/local AFIELD_CONFIG=/dev/null exec sh -c "\$*"
END
chmod +x bin/ssh
PATH=$W/bin:$PATH
use_and_purge() {
    afield node add box ssh://box --options priority=normal
    afield run --stay --on box -- sh -c 'head -c 1M /dev/urandom > result'
    "$@"
    afield node remove --purge box > said
    cat said
    [ -z "$(ls local)" ]
}

mkdir shared/afield
echo mine > shared/afield/own
key=$(afield key --fingerprint)
use_and_purge true
[ "$(ls server/afield)" = own ]
grep "^$W/shared/afield remains: it has files that are not this node's" said
[ "$(afield key --fingerprint)" = "$key" ]

mark() { copy=$(find shared/afield -name 'node-*' ! -name '*.*'); touch $copy.other.shared; }
use_and_purge mark
[ "$(echo shared/afield/*)" = "$copy $copy.other.shared shared/afield/own" ]
grep "^$W/$copy remains: other machines" said
