set -ex
export AFIELD_LINK_GRACE_SECONDS=600
cut_link() { kill -KILL $(cat bridge); }
# The job reads a file that its node has not cached.
answers() { seq $1 100000 > next; mv next ask$1; await grep -qx "$(cksum < ask$1)" out; }

# While `elsewhere` exists, logins reach a second machine with the same files.
cat > tools/sh <<'END'
#!/bin/sh
cd "$HOME"
[ -e elsewhere ] || { echo $$ > bridge; exec /bin/sh "$@"; }
echo >> misses
exec unshare -Urun /bin/sh -c 'hostname login2 && exec /bin/sh "$@"' sh "$@"
END
chmod +x tools/sh
# This saves the first upload.
install -D $(command -v afield) cache/afield/node-$(sha256sum < $(command -v afield) | cut -c 1-64)

afield run --stay --on $URL sh -c 'for n in 1 2 3 4; do until [ -e ask$n ]; do sleep 0.1; done; cksum < ask$n; done' > out &
job=$!
answers 1

# A revocation would take effect before home reports the outage.
mv cache/afield cleared
rm -r cleared
answers 2
touch misses elsewhere
cut_link
await sh -c 'test $(wc -l < misses) -ge 2 && afield log | grep "no contact"'
rm elsewhere
answers 3

# Each login now needs the user, whose first one reaches the wrong machine.
ssh-keygen -q -p -P '' -N secret -f key
printf '#!/bin/sh\necho secret\n' > askpass
chmod +x askpass
log_in() { SSH_ASKPASS=$PWD/askpass SSH_ASKPASS_REQUIRE=force afield node login $URL > /dev/null 2>&1; }
logins() { grep -c 'Accepted publickey' sshd.log; }
logs_in_anew() { before=$(logins); log_in; [ $(logins) -gt $before ]; }
: > elsewhere
cut_link
log_in
await logs_in_anew
rm elsewhere
: > ask4
await eval '[ $(wc -l < out) = 4 ] || { log_in; false; }'
wait $job
