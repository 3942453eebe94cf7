# shellcheck shell=bash disable=SC2154
# The last approved options apply wherever the file has changed or gone. Home has an old build throughout.
mkdir build; echo home >build/side; printf '%s\n' /build said >.git/info/exclude
job sh -c 'echo node >build/side'
keeps() { says "$1" job --quiet grep -x node "$top/main/build/side"; }
is_silent() { "$@" 2>"$top/stderr"; not grep afield.toml "$top/stderr"; }

git stash -qu; keeps 'main/afield.toml is missing, so the last approved options apply'
git stash pop -q; git add afield.toml; git commit -qm options
echo '# a comment' >>afield.toml; is_silent job grep -x node build/side
says 'is approved' afield init </dev/null
echo 'contain = true' >afield.toml; keeps 'has changed, so the last approved'
says 'jobs keep the last approved options' afield init </dev/null
echo '<<<<<<<' >afield.toml; keeps 'is invalid .*afield.toml:1'
git checkout -q afield.toml

# A new file below the project takes nothing away.
touch src/afield.toml; (cd src; keeps 'src/afield.toml: ignored until you approve'); rm src/afield.toml
says 'ignored, because the job has no node' afield run grep -x home build/side
is_silent afield run --on home true

# A worktree keeps the options that it has last used, whichever checkout has approved them.
git worktree add -q --detach ../side; git worktree add -q --detach ../older HEAD~
afield init --approve
printf '%s\n' 'contain = true' 'volumes = ["build", "more"]' >afield.toml; git commit -qam more; afield init --approve
(cd ../older; says 'older/afield.toml is missing' job touch more/file; test ! -e more/file)
(
    cd ../side; git checkout -q "$(git -C ../main rev-parse HEAD)"; job touch more/file
    git checkout -q HEAD~2; job test -e more/file; test ! -e more/file
)

# An earlier release has recorded no options. The first job with the approved contents does.
list=${config%/*}/approved_projects
sed -i '/^options /d' "$list"; echo '# a comment' >>afield.toml
refuses 'without recording its options.*afield init' job touch ran; test ! -e ran
git checkout -q afield.toml; is_silent job true
git checkout -q HEAD~2; cd src; keeps 'is missing'
is_silent job --no-project grep -x home ../build/side
is_silent afield stop

says 'no longer applies' afield init --revoke
is_silent job grep -x home ../build/side
refuses 'has no afield.toml' afield init --revoke
