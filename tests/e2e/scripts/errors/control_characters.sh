add
name=$'a\e[2J\nb\x7f\xc2\x9b\xe2\x80\xaec'
is_clean() { ! LC_ALL=C grep -aEq $'\e|\x7f|\xc2\x9b|\xe2\x80\xae|^b' said; }

printf '#!/missing\n' >"bin/broken-$name"; chmod +x bin/broken-*
for options in '--on home' '--on embedded' '--on big' '--on big --contain' '--on big --retry 1' --spread; do
    refuses 'a\?\[2J\?b\?\?\?c: No such file' afield run $options "$name"; is_clean
    refuses 'broken-a\?\[2J\?b\?\?\?c' afield run $options "broken-$name"; is_clean
done

ln -s /bin/sh "bin/$name"; mkfifo gate
afield run --on big "$name" -c ': >begun; read x <gate' & job=$!
await test -e begun
for command in ps log "explain $job"; do
    says 'a\?\[2J.b' afield $command; is_clean
    says '\\u007f|a\?\[2J' afield $command --json; is_clean
done

# JSON still has the exact name.
afield ps --json | grep -F 'a\u001b[2J\nb\u007f\u009b\u202ec'
finish_job
