launcher 'count = 8'
sed -i s/priority=normal/cpus=16/ config.toml
touch queued
[ "$(afield run --spread -- sh -c nproc)" -gt 128 ]
requested 1
