# Only nscd knows the user `cached` and home's name. Its socket exists in a private mount namespace, which has its own agent.
unshare -m sh -e <<'END'
. "$HELPERS"
mkdir run
mount -t tmpfs none run
mkdir run/nscd run/afield-e2e
mount --rbind /run/afield-e2e run/afield-e2e
mount -n --move run /run

echo 'cached:x:4321:4321::/:' > /run/passwd
echo "127.0.0.1 $(uname -n)" > /run/hosts
for table in passwd hosts; do
    echo "$table: files" >> /run/nsswitch.conf
    printf '%s\n' "enable-cache $table yes" "shared $table yes" "persistent $table no" >> /run/nscd.conf
done
unshare -m sh -ec 'for file in passwd hosts nsswitch.conf; do mount --bind /run/$file /etc/$file; done; exec nscd -F -f /run/nscd.conf' &
trap 'kill $!; wait' EXIT
await id -u cached 2> /dev/null

$AF sh -ec 'id -u cached; getent ahostsv4 $(uname -n) | cut -d" " -f1' < /dev/null
eval $STOP_AGENT
END
