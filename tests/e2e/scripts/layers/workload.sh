set -e; cd w; export HOME=$PWD PYTHONDONTWRITEBYTECODE=1
make -s -f ../src/Makefile install; prefix/bin/alias
PYTHONPATH=$(echo /usr/share/python-wheels/pip-*.whl) /usr/bin/python3 -m pip -qq install --no-index \
    --no-cache-dir --no-compile --disable-pip-version-check --target site ../src/*.whl
PYTHONPATH=site /usr/bin/python3 -c 'import demo'
git init -q; git add -A; git -c user.name=a -c user.email=a@b commit -qm one; git gc -q
t=$(mktemp -d); git clone -q . $t/clone; git -C $t/clone fsck; git -C $t/clone rev-parse 'HEAD^{tree}'
for db in db $t/db; do
    sqlite3 $db 'pragma journal_mode=wal; create table t as select value from generate_series(1, 9999)'
    sqlite3 $db 'delete from t where value % 3; vacuum; pragma integrity_check; select sum(value) from t'
done
rm -rf $t .git
