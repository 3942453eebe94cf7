git add afield.toml; git commit -qm options
unapproved() { for name; do (cd $top/$name; ignored 'until you approve'); done; }

# A worktree that is removed, or out of reach, while the approval is revoked.
for away in 'git worktree remove -f ../side' 'mv ../side ../parked'; do
    git worktree add -q --detach ../side; afield init --approve; (cd ../side; applies)
    $away; afield init --revoke
    if test -e ../parked; then mv ../parked ../side; else git worktree add -q --detach ../side; fi
    unapproved main side
    git worktree remove -f ../side
done

# A repository that has another name meanwhile. Its other projects keep their approvals.
cp afield.toml src; afield init --approve; (cd src; afield init --approve)
mv ../main ../renamed; (cd $top/renamed; afield init --revoke); mv ../renamed ../main
unapproved main
(cd src; applies)
