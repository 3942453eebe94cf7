# shellcheck shell=bash
# `afield init` shows what an existing file lacks, and adds it only if the user agrees on a terminal.
echo '# my own note' >>afield.toml
chmod 640 afield.toml
cp afield.toml ../before
answering() { printf '%s\n' "$@" | script -qec 'afield init' /dev/null; }

says 'also proposes' afield init --approve
says 'the whole checkout' afield init </dev/null
answering no
script -qec 'afield init --approve' /dev/null <<<yes
cmp afield.toml ../before

answering yes
cmp -n "$(wc -c <../before)" afield.toml ../before
grep -F '".", # the whole checkout' afield.toml
equal "$(stat -c %a afield.toml)" 640
applies
afield init >../said
not grep 'also proposes' ../said

# Agreeing to the additions does not approve the rest.
{ cat ../before; echo 'private_tmp = true'; } >afield.toml
answering no yes
grep -F '".", # the whole checkout' afield.toml
outdated
