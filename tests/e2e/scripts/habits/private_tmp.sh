postgres=$(ls -d /usr/lib/postgresql/*/bin | tail -n 1); PATH=$PATH:$postgres
initdb --no-sync -A trust -D seed >/dev/null
serve='set -e; cp -a seed $TMPDIR/data; pg_ctl -s -w -D $TMPDIR/data -o "-k /tmp -h \"\" -p 54329" start
    psql -h /tmp -p 54329 -Atc "select 6 * 7" postgres; pg_ctl -s -D $TMPDIR/data -m immediate stop'

echo 'private_tmp = true' >>afield.toml; afield init --approve
says '^42$' job sh -c "$serve"
