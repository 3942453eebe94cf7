# Makes the repository `main`, in which `build` is a volume, and enters it.
export GIT_{AUTHOR,COMMITTER}_NAME=test GIT_{AUTHOR,COMMITTER}_EMAIL=test@example.invalid
top=$PWD
invite --options priority=normal,volumes=yes; afield node add big - <line
git init -q main; cd main; mkdir src; touch src/file; git add src; git commit -qm first
printf '%s\n' 'contain = true' 'volumes = ["build"]' >afield.toml; afield init --approve
job() { afield run --on big "$@"; }
applies() { test "$(job "$@" sh -c 'echo $AFIELD_NODE')" = big; }
outdated() { says 'last approved options apply' job sh -c 'test "$AFIELD_NODE" = big'; }
ignored() { says "$1" job "${@:2}" sh -c 'test -z "$AFIELD_NODE"'; }
