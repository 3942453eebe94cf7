ssh-keygen -q -t ed25519 -N '' -f host
ssh-keygen -q -t ed25519 -N '' -f key
mkdir cache tools
printf "Port $PORT
ListenAddress $HOST
HostKey $PWD/host
AuthorizedKeysFile $PWD/key.pub
StrictModes no
UsePAM no
PidFile none
SetEnv PATH=$PWD/tools:/usr/bin:/bin XDG_CACHE_HOME=$PWD/cache AFIELD_E2E=$AFIELD_E2E AFIELD_E2E_PANICS=$AFIELD_E2E_PANICS HOME=$PWD\n" > sshd_config
printf "IdentityFile $PWD/key
IdentitiesOnly yes
UserKnownHostsFile $PWD/known
GlobalKnownHostsFile none
LogLevel ERROR
KexAlgorithms curve25519-sha256\n" > config
printf "[$HOST]:$PORT $(cut -d ' ' -f 1-2 host.pub)\n" > known
# A URL takes no options, and at idle priority other tests would starve its guests.
cat > ssh <<END
#!/bin/bash
[[ \$* = *--limits* ]] || set -- "\${@/--own-account/--apart tests --limits=priority=normal --own-account}"
exec /usr/bin/ssh -F $PWD/config "\$@"
END
chmod 755 ssh
