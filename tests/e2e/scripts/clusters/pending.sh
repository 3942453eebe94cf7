launcher 'count = 8'
sed -i s/priority=normal/cpus=16/ config.toml
touch queued
mkfifo gate

# The job learns the nodes' size before the first is requested.
afield run --spread -- sh -c 'read line < gate; nproc' > cpus &
await requested 1
echo > gate
wait $!
[ "$(cat cpus)" -gt 128 ]
requested 1
