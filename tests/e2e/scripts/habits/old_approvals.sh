git add afield.toml; git commit -qm options
for name in kept side; do git worktree add -q --detach ../$name; done
afield init --approve

# 0.6.0 stores only the hash and the path. Here it has revoked all but a worktree that was removed.
list=${config%/*}/approved_projects
downgrade() { sed -Ei '/^options /d; s/ [^/]+ / /' "$list"; }
for name in main kept side; do downgrade; (cd ../$name; applies); done
git worktree remove -f ../side; downgrade; sed -i '/\/side\/afield.toml$/!d' "$list"

clock_has_advanced() { touch ../now; test ../now -nt "$list"; }
await clock_has_advanced
git worktree add -q --detach ../side
for name in main side; do (cd ../$name; ignored 'until you approve'); done

# Nor does it return when the list is rewritten.
mkdir ../unrelated; cp afield.toml ../unrelated; (cd ../unrelated; afield init --approve)
ignored 'until you approve'
