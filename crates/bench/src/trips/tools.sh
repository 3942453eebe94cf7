# Creates the input of the tool $1 in the current directory, and prints its command, one word per line. If a
# program is missing, prints its name instead and exits with 77.
#
# The command's standard output and the files in `out` must be reproducible. `out` and `scratch` are emptied
# before each run.
set -eu
mkdir out scratch

need() {
    command -v "$1" > /dev/null || { echo "$1"; exit 77; }
}

words() {
    printf '%s\n' "$@"
}

# The interpreter itself is measured, not a version manager's wrapper.
find_python() {
    for python in python3 /usr/bin/python3; do
        python=$("$python" -c "import $1, sys; print(sys.executable)" 2> /dev/null) && return
    done
    echo "the Python module $1"
    exit 77
}

c_source() {
    printf '#include <%s.h>\n' errno pthread stdio stdlib string unistd > a.c
    echo 'int main(void) { return puts(strerror(errno)); }' >> a.c
}

rust_source() {
    need rustc
    rust=$(rustc --print sysroot)/bin
    echo 'pub fn next(n: u32) -> u32 { n + 1 }' > a.rs
}

# Twenty directories with fifty files each.
tree() {
    for directory in $(seq 20); do
        mkdir "d$directory"
        for file in $(seq 50); do echo "$directory $file" > "d$directory/f$file"; done
    done
}

# A wheel with a hundred modules.
wheel() {
    find_python zipfile
    mkdir a a-1.dist-info
    for module in $(seq 100); do echo "N = $module" > "a/m$module.py"; done
    words 'Metadata-Version: 2.1' 'Name: a' 'Version: 1' > a-1.dist-info/METADATA
    words 'Wheel-Version: 1.0' 'Root-Is-Purelib: true' 'Tag: py3-none-any' > a-1.dist-info/WHEEL
    printf '%s,,\n' a/* a-1.dist-info/* a-1.dist-info/RECORD > a-1.dist-info/RECORD
    "$python" -m zipfile -c a-1-py3-none-any.whl a a-1.dist-info
}

# For a command that prints times: its result is the names that it has made in `scratch`.
names_made_by() {
    words sh -c '"$@" > /dev/null && echo scratch/* scratch/*/*' sh "$@"
}

case $1 in
    gcc | clang)
        need "$1"
        c_source
        words "$1" -O2 -c a.c -o out/a.o ;;
    rustc)
        rust_source
        words "$rust/rustc" --crate-type lib --emit=dep-info,metadata,link --out-dir out a.rs ;;
    cargo)
        rust_source
        need "$rust/cargo"
        mkdir src
        printf '[package]\nname = "a"\nversion = "0.1.0"\nedition = "2021"\n[workspace]\n' > Cargo.toml
        echo 'include!("../a.rs"); fn main() { println!("{}", next(1)); }' > src/main.rs
        words env "RUSTC=$rust/rustc" "$rust/cargo" run --quiet --offline --target-dir scratch ;;
    go)
        need go
        printf 'module a\ngo 1.18\n' > go.mod
        printf 'package main\nimport "fmt"\nfunc main() { fmt.Println(1) }\n' > a.go
        words go build -buildvcs=false -o out/a . ;;
    go-compile)
        need go
        printf 'package a\nimport "strings"\nfunc Up(s string) string { return strings.ToUpper(s) }\n' > a.go
        go list -export -f 'packagefile strings={{.Export}}' strings > imports
        words "$(go tool -n compile)" -p a -importcfg imports -pack -o out/a.a a.go ;;
    javac)
        need javac
        echo 'class A { java.util.List<String> names = new java.util.ArrayList<>(); }' > A.java
        words javac -d out A.java ;;
    tsc)
        need tsc
        echo 'export function next(n: number): number { return n + 1; }' > a.ts
        words tsc --outDir out a.ts ;;
    jest)
        need jest
        echo '{"jest": {"cacheDirectory": "<rootDir>/cache"}}' > package.json
        echo 'exports.next = n => n + 1;' > a.js
        echo 'test("next", () => { expect(require("./a").next(1)).toBe(2); process.stdout.write("ok"); });' > a.test.js
        words jest --runInBand --no-watchman ;;
    vitest)
        need vitest
        for file in 1 2 3; do
            echo 'for (let n = 0; n < 9; n++) test(`${n}`, () => expect(n).toBe(n));' > "a$file.test.js"
        done
        # It prints times, so its result is the status.
        words sh -c 'exec vitest run --globals >&2' ;;
    pytest)
        find_python pytest
        echo 'def next(n): return n + 1' > a.py
        printf 'import a\ndef test_next(): assert a.next(1) == 2\n' > test_a.py
        words "$python" -m pytest -qq ;;
    pandas)
        find_python pandas
        words "$python" -c 'import pandas; print(pandas.__version__)' ;;
    pdflatex)
        need pdflatex
        words '\documentclass{article}\usepackage{amsmath,graphicx,hyperref}' \
            '\begin{document}\section{A}$\int_0^1 x\,dx$\end{document}' > a.tex
        words env SOURCE_DATE_EPOCH=0 FORCE_SOURCE_DATE=1 pdflatex -interaction=batchmode -output-directory=out a.tex ;;
    git)
        need git
        tree
        # Git reads files again if they are as new as the index.
        touch -d 2020-01-01 d*/*
        { git init -q && git add -A && git -c user.name=a -c user.email=a@b commit -qm a; } >&2
        echo changed > d1/f1
        words git status --short ;;
    cmake)
        need cmake
        c_source
        words 'cmake_minimum_required(VERSION 3.10)' 'project(a C)' 'add_executable(a a.c)' > CMakeLists.txt
        names_made_by cmake -S . -B scratch ;;
    meson)
        need meson
        need ninja
        c_source
        words "project('a', 'c')" "executable('a', 'a.c')" > meson.build
        names_made_by meson setup scratch ;;
    make)
        need make
        mkdir many
        (cd many && seq -f %g.c 5000 | xargs touch -d 2020-01-01)
        words 'done: $(foreach n, $(shell seq 5000), many/$n.c); touch $@' > Makefile
        words make -rs ;;
    pip)
        wheel
        find_python pip
        names_made_by "$python" -m pip install --disable-pip-version-check --no-index --target scratch ./*.whl ;;
    uv)
        need uv
        wheel
        names_made_by uv pip install --python "$python" --no-cache --no-index --target scratch ./*.whl ;;
    npm)
        need npm
        mkdir package
        echo '{"name": "a", "version": "1.0.0"}' > package/package.json
        for module in $(seq 100); do echo "exports.n = $module;" > "package/m$module.js"; done
        tar czf a.tgz package
        names_made_by npm install --offline --no-audit --no-update-notifier --cache cache --prefix scratch ./a.tgz ;;
    mypy)
        find_python mypy
        echo 'def next(n: int) -> int: return n + 1' > a.py
        words "$python" -m mypy --cache-dir scratch a.py ;;
    sqlite3)
        need sqlite3
        rows='with recursive n(i) as (select 1 union all select i + 1 from n where i < 200000) select i, hex(i * i) from n'
        words sqlite3 scratch/a.db "create table t(i, s); insert into t $rows; create index by_s on t(s); select max(s) from t" ;;
    duckdb)
        find_python duckdb
        query='create table t as from range(1000000); checkpoint; select sum(range) from t'
        words "$python" -c "import duckdb; print(duckdb.connect('scratch/a.db').execute('$query').fetchall())" ;;
    ffmpeg)
        need ffmpeg
        words ffmpeg -v error -f lavfi -i testsrc=duration=2 out/%02d.png ;;
    ripgrep)
        need rg
        tree
        words rg -l '^7 7$' . ;;
    ls)
        tree
        words sh -c 'ls -lR d*' ;;
    tar)
        tree
        words sh -c 'tar cf out/a.tar d*' ;;
    untar)
        tree
        tar cf a.tar d*
        names_made_by tar xf a.tar -C scratch ;;
    unzip)
        need unzip
        wheel
        names_made_by unzip -q ./*.whl -d scratch ;;
    bash)
        need bash
        words bash -c 'for n in $(seq 20); do bash -c "echo $n"; done' ;;
    bats)
        need bats
        printf '@test "case %s" { run echo a; [ "$output" = a ]; }\n' $(seq 5) > a.bats
        words bats a.bats ;;
    pytorch)
        find_python torch
        words "$python" -c 'import torch; print(torch.nn.functional.relu(torch.ones(9, 9) @ torch.ones(9)).sum())' ;;
    julia)
        need julia
        words julia --startup-file=no -e 'println(sum(1:100))' ;;
    mpirun)
        need mpirun
        words env OMPI_ALLOW_RUN_AS_ROOT=1 OMPI_ALLOW_RUN_AS_ROOT_CONFIRM=1 mpirun -n 1 true ;;
    jupyter)
        find_python 'ipykernel, jupyter_client'
        words 'from jupyter_client.manager import run_kernel' 'with run_kernel() as kernel:' \
            '    for cell in range(20): print(kernel.execute_interactive(f"{cell} * 2")["content"]["status"])' > a.py
        words env IPYTHONDIR=scratch JUPYTER_RUNTIME_DIR=scratch "$python" a.py ;;
esac
