share
launcher
mkdir local
echo "export XDG_CACHE_HOME=$W/shared SLURM_TMPDIR=$W/local" > prolog

# Another machine may be running this copy.
mkdir server/afield
other=server/afield/node-$(printf %064d 0)
touch $other $other.shared

afield run --stay --on cluster -- sh -c 'head -c 1M /dev/urandom > result'
[ "$(find server -mindepth 2 | wc -l)" = 4 ]
[ -e $other ]

# A disk would be preferred.
[ "$(stat -f -c %T local)" != tmpfs ] || exit 0
ls local/afield-node-*/node-*/daemon local/afield-node-*/contents/total
