# Runs sshd on the address $1 of a simulated node, in a private mount namespace, and writes `ssh_config` for its clients.
set -e
[ -e key ] || ssh-keygen -q -t ed25519 -N '' -f key
echo "* $(cat key.pub)" > known_hosts
cat > ssh_config <<END
IdentityFile "$PWD/key"
IdentityAgent none
UserKnownHostsFile "$PWD/known_hosts"
BatchMode yes
ControlMaster auto
ControlPersist 5
END

mount -t tmpfs tmpfs /run
mkdir -m 755 /run/sshd
mkdir -m 700 /run/user
chown --reference=. key /run/user
# The account's home directory also holds the laptop's files. The node would find them there instead of fetching them.
for directory in work projects; do
    [ ! -d $directory ] || mount -t tmpfs -o ro tmpfs $directory
done
# As on a real node, the account has its own copy of the Rust toolchains.
toolchains=${RUSTUP_HOME:-${HOME-}/.rustup}
if [ -d "$toolchains" ]; then
    mkdir -p .rustup
    mount --bind -o ro "$toolchains" .rustup
fi
# Another HOME keeps the user's shell profile out of the measurement.
exec "$(PATH=$PATH:/usr/sbin command -v sshd)" -D -E sshd.log -f /dev/null -h "$PWD/key" -o "ListenAddress $1" \
    -o "AuthorizedKeysFile $PWD/key.pub" -o "AuthenticationMethods publickey" -o "StrictModes no" \
    -o "AcceptEnv HTTPS_PROXY SSL_CERT_FILE" -o "SetEnv HOME=$PWD XDG_RUNTIME_DIR=/run/user"
