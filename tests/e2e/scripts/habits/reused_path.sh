git add afield.toml; git commit -qm options
unapproved() { for name; do (cd $top/$name; ignored 'until you approve'); done; }

# Another repository gets the path of a worktree, for one of its own or for its main checkout.
git worktree add -q --detach ../side; afield init --approve; git worktree remove -f ../side
git clone -q . ../other; git -C ../other worktree add -q --detach ../side
unapproved other side
git -C ../other worktree remove -f ../side; mv ../other ../side
unapproved side
(cd ../side; rm afield.toml; afield run --on big --quiet true 2>said; test ! -s said)
applies

# A directory keeps its approval when it becomes a repository, but does not pass it to its successor.
mkdir ../plain ../next; cp afield.toml ../plain; cp afield.toml ../next
(cd ../plain; afield init --approve; git init -q; applies; sed -i '$a# new' afield.toml; applies)
rm -rf ../plain; mv ../next ../plain
unapproved plain
(cd ../plain; afield init --approve; rm -r ./*; git clone -q ../main .)
unapproved plain

# A project keeps it when git makes its directory again, but not when the repository is replaced.
cp afield.toml src; git add src; git commit -qm inner; (cd src; afield init --approve)
rm -r src; git checkout -q src; (cd src; applies)
git clone -q . ../next; rm -rf .git; mv ../next/.git .
unapproved main main/src
