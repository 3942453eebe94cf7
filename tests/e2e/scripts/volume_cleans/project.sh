# Enters the repository `main`, with CMake's build directory `build` and the results `out` as volumes.
# shellcheck shell=bash
export GIT_{AUTHOR,COMMITTER}_NAME=test GIT_{AUTHOR,COMMITTER}_EMAIL=test@example.invalid
top=$PWD
invite --options priority=normal,volumes=yes; afield node add big - <line
says() { "${@:2}" >"$top/said" 2>&1 && grep -Eq -- "$1" "$top/said"; }
refuses() { local status=0; "${@:2}" 2>"$top/said" || status=$?; test $status = 125 && grep -Eq -- "$1" "$top/said"; }
job() { afield run --on big sh -ec "$1"; }
output() { afield run --on big sh -ec "$1" 2>&1; }
volumes() { afield node volumes big "$@"; }
stored() { volumes --json | sed -n 's|.*"node_path": "\(.*\)/data".*|\1|p'; }

# unpack [LINE...]: makes a new project at that path, with further lines in its file.
unpack() {
    cd "$top"; rm -rf main; git init -q main; cd main
    touch CMakeLists.txt; printf '%s\n' /build /out >.gitignore
    printf '%s\n' 'contain = "project"' 'volumes = ["build", "out"]' "$@" >afield.toml
    git add .; git commit -qm first; afield init --approve
}
