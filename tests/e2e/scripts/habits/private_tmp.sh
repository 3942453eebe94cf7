postgres=$(ls -d /usr/lib/postgresql/*/bin | tail -n 1); PATH=$PATH:$postgres
export PGHOST=/tmp PGPORT=54329 PGDATABASE=postgres
sql='pg_ctl -D build/data status >/dev/null || pg_ctl -s -w -D build/data -l build/log -o "-k /tmp -h \"\" -F" start; psql -Atc "$0"'
printf '%s\n' 'contain = "project"' 'volumes = ["build"]' 'private_tmp = true' >afield.toml; afield init --approve

# Each job starts a server unless it finds one.
job initdb --no-sync -A trust -D build/data >/dev/null
job sh -c "$sql" 'create table t as select 6 * 7'
says '^42$' job sh -c "$sql" 'select * from t'
says '^1$' job grep -c 'ready to accept' build/log
job pg_ctl -s -D build/data -m immediate stop
afield stop
