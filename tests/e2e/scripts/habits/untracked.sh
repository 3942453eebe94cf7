git worktree add -q inner; git worktree add -q ../beside; git worktree add -q ../declined
for name in inner ../beside; do (cd $name/src; outdated); done
(cd inner; test -z "$(afield run --on home true 2>&1)")

(cd inner/src; says 'Copy it to this worktree.*' script -qec 'afield init' /dev/null <<<yes; applies)
(cd ../beside; says 'is approved' afield init </dev/null; applies)
cmp afield.toml inner/afield.toml; cmp afield.toml ../beside/afield.toml
(cd ../declined; touch Cargo.toml; printf 'no\nno\n' | script -qec 'afield init' /dev/null; grep '"target"' afield.toml)

# The copy of a file that is not approved is not approved either.
rm ../beside/afield.toml; echo 'own = ["."]' >>afield.toml
(cd ../beside; says 'does not apply yet' afield init </dev/null)

rm ../beside/afield.toml; afield init --revoke
(cd ../beside; ignored "$top/main/afield.toml: ignored, because this worktree needs its own")
mv afield.toml ..; (cd ..; afield init --approve)
applies; (cd ../beside; ignored "$top/afield.toml: ignored, because this worktree")
