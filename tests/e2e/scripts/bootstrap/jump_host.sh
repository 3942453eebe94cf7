# The server is also the jump host, where ssh is told to use a password. Its log shows every attempt.
set -eux
address=${URL#ssh://}
cat >> config <<END
Host inner
  HostName ${address%:*}
  Port ${address#*:}
  ProxyJump outer
Host outer
  HostName ${address%:*}
  Port ${address#*:}
  User no-such-user
  PreferredAuthentications password
END
printf '[node.launched]\ncommand = ["ssh", "outer", "sh"]\n' > config.toml
fails() { "$@" true 2>&1 | grep "no terminal for ssh's prompt.*password"; }

fails afield run --on ssh://inner
fails afield --config config.toml run --on launched
fails env SSH_ASKPASS_REQUIRE=never afield run --on ssh://inner
# A dialog that is cancelled, and one that is confirmed without input.
fails env DISPLAY=none SSH_ASKPASS=false afield run --on ssh://inner
fails env SSH_ASKPASS_REQUIRE=force SSH_ASKPASS=true afield run --on ssh://inner
[ "$(grep -c 'Failed \(password\|none\)' sshd.log)" = 0 ]

# The user's own program may still answer.
echo '  NumberOfPasswordPrompts 1' >> config
SSH_ASKPASS_REQUIRE=force SSH_ASKPASS=echo afield run --on ssh://inner true 2>&1 | grep 'Permission denied'
await grep 'Failed password' sshd.log
