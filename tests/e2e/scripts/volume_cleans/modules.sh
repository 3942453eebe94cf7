# A module with a volume exists on one branch only, and so does the project's file.
# shellcheck shell=bash disable=SC2154
git init -q -b old main; cd main
echo '<project/>' >pom.xml; echo target >.gitignore; git add .; git commit -qm first
git switch -qc new; mkdir -p libs/b/src; cp pom.xml libs/b; touch libs/b/src/A.java
echo '<project><modules><module>libs/b</module></modules></project>' >pom.xml
printf '%s\n' 'contain = "project"' 'volumes = ["libs/b/target"]' >afield.toml
git add .; git commit -qm module; afield init --approve
job 'touch libs/b/target/old'

git switch -q old; git clean -qxfd
job 'test ! -e libs/b/target/old; touch libs/b/target/other'
git clean -qxfd
job 'test ! -e libs/b/target/other; git switch -q new'
equal "$(git status --porcelain)" ''

# A running job cannot see a directory that has replaced one above its volume.
mkfifo "$top/gate"
job "touch $top/begun; read x <$top/gate; echo >>pom.xml; git commit -qam edit || true" 2>"$top/said" & committer=$!
await test -e "$top/begun"
git clean -qxfd; git switch -q old; git switch -q new
echo >"$top/gate"
status=0; wait $committer || status=$?
equal $status 125
grep -q 'libs/b has been replaced at home' "$top/said"
equal "$(git log -1 --format=%s)" module
job 'git commit -qam edit'
equal "$(git show --format= --name-status)" $'M\tpom.xml'
