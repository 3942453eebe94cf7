$([ $SCALE = 1 ] || echo $AF) initdb --no-sync -D data -A trust -U me > log 2>&1
echo initdb $?
echo "unix_socket_directories='$PWD'
listen_addresses='127.0.0.1'
port=$PORT" >> data/postgresql.conf
export PGHOST=127.0.0.1 PGPORT=$PORT PGUSER=me PGDATABASE=postgres
$AF postgres -D data >> log 2>&1 &
server=$!
await pg_isready -q
psql -Atc 'select 1 + 1'
psql -h $PWD -Atc "select count(*) > 50 from pg_catalog.pg_class"
$AF psql -Atc 'create table t as select i, md5(i::text) from generate_series(1, '$((2000 * SCALE))') i; create index on t(md5); select count(*), sum(i) from t; analyze t'
psql -Atc "copy t to stdout" | md5sum
pgbench -q -i -I dtGp -s 1 > /dev/null 2>&1
echo $?
pgbench -c 4 -j 2 -t $((10 * SCALE)) 2>&1 | grep -E 'actually processed|failed transactions'
psql -Atc 'select count(*), sum(delta) = (select sum(abalance) from pgbench_accounts) from pgbench_history'
until [ $(psql -Atc "select count(*) from pg_stat_activity where backend_type = 'client backend'") = 1 \
    ]; do sleep 0.1; done
(psql -Atc 'select pg_sleep(30)' 2>&1 | head -n 1) &
W=$!
cancel() { psql -Atc "select pg_cancel_backend(pid) from pg_stat_activity where query like 'select pg_sleep%' and state = 'active'" | grep -q t; }
await cancel
wait $W
psql -Atc 'set max_parallel_workers_per_gather = 2; set parallel_setup_cost = 0; set min_parallel_table_scan_size = 0; select count(*) from t where md5 like $$%7%$$'
pg_dump -t t | grep -v restrict | md5sum
$AF pg_ctl -D data stop -m fast -s
wait $server
echo postgres $?
pg_controldata data | grep 'cluster state'
pg_checksums -D data > /dev/null 2>&1
rm -rf data log passwd group
