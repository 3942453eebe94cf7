git add afield.toml; git commit -qm options
for name in one two three; do git worktree add -q ../$name; done

# Four worktrees build at once, each in its own volume.
builds=()
for name in main one two three; do (cd ../$name; job sh -c "echo $name >build/out") & builds+=($!); done
for build in "${builds[@]}"; do wait $build; done
for name in main one two three; do (cd ../$name/src; test ! -e ../build/out; test "$(job cat ../build/out)" = $name); done

# Neither a clone nor a directory that claims to be a worktree has the approval, nor another place in a worktree.
git clone -q . ../clone; cp -a ../one ../unpacked; mkdir ../linked; cp afield.toml ../linked; ln -s $PWD/.git ../linked
cp afield.toml ../one/src
for name in clone unpacked linked; do (cd ../$name; ignored 'until you approve'); done
(cd ../one/src; says 'src/afield.toml: ignored until you approve' job true)

# Other options need their own approval, which leaves the worktrees on older commits as they are.
echo 'own = ["."]' | tee -a afield.toml >>../two/afield.toml
(cd ../two; outdated)
afield init --approve
for name in main one two; do (cd ../$name; applies 2>../stderr; not grep afield.toml ../stderr); done

(cd ../three; says 'nor does that of any other worktree' afield init --revoke)
for name in main one two three; do (cd ../$name; ignored 'until you approve'); done
