# Usage: STEP PROJECT
# The steps of `afield bench edit --projects` and `laptop`. `fetch` creates ./project, and `edit` runs in a copy of it. `configure` and `tests`
# print commands. `result` prints what a run has produced, from its files and its $OUTPUT. That must differ for a run that missed the last edit.
set -eu
debian() { sh -c "$FETCH_SOURCE" sh "$1" && mv "$1" project; }
pypi() {
    python3 -m pip download --no-deps --no-binary "$1" "$1==$2"
    tar xf "$1"-*.tar.gz
    mv "$1"-*/ project
}
crate() {
    printf '%s\n' '[workspace]' '[package]' 'name = "user"' '[lib]' 'path = "lib.rs"' '[dependencies]' "$1 = \"=$2\"" > Cargo.toml
    cargo vendor
    mv "vendor/$1" project
    echo '[workspace]' >> project/Cargo.toml
    cargo fetch --manifest-path project/Cargo.toml
}
node_project() {
    mkdir project
    cd project
    echo '{"dependencies": {"express": "4.21.2", "mocha": "10.8.2"}}' > package.json
}
missing() { echo "$1 is not installed, or not in PATH" >&2 && exit 1; }
need() { for tool; do command -v "$tool" > /dev/null || missing "$tool"; done; }
need_python() { python3 -c 'import ensurepip, tomllib' 2> /dev/null || missing 'Python 3.11 or later with venv'; }
# Tools stay outside the project, so that rsync does not have to compare their files.
link_tools() { rm -rf "$TOOLS" && mkdir "$TOOLS" && ln -s "$TOOLS" project/.tools; }
python_tools() { link_tools && python3 -m venv "$TOOLS" && "$TOOLS/bin/pip" install --no-deps "$@"; }
# Locks the requirements in its arguments for the system's Python, which the node has too.
uv_project() {
    mkdir -p project
    cd project
    version=$(/usr/bin/python3 -c 'import sys; print("%d.%d" % sys.version_info[:2])')
    printf '%s\n' '[project]' 'name = "user"' 'version = "1"' "requires-python = '==$version.*'" \
        "dependencies = [$(for name; do printf '"%s", ' "$name"; done)]" > pyproject.toml
    uv lock --no-config --python /usr/bin/python3
}
wheels() { /usr/bin/python3 -m pip download --only-binary :all: --dest wheels "$@"; }
mirror() { /usr/bin/python3 -c "$MIRROR_PROGRAM" "$@"; }
# Appends $1 to the edited file, with the new line's number for each @.
append() { echo "$1" | sed "s/@/$(($(wc -l < "$edited") + 1))/g" >> "$edited"; }
# These two consider only what has been written since the edit.
is_new() { find "$1" -cnewer "$edited" | grep .; }
new_files() { find "$1" -type f -cnewer "$edited" -exec cksum {} + | sort -k 3 | grep .; }
# A new first line changes the line numbers, so that Go cannot reuse the tests' results.
edit() { sed -i "1i $comment" "$edited"; }
configure=true comment='/* edited */'

case $2 in
pytest)
    probe='python3 -m pytest --version' edited=src/click/utils.py comment='# edited' tests='env PYTHONPATH=src python3 -m pytest'
    fetch() { pypi click 8.1.7; } ;;
vitest)
    probe='npm --version' edited=src/v3/types.ts tests='node_modules/.bin/vitest run v3/tests/array v3/tests/object.test v3/tests/string'
    fetch() {
        tar xf "$(npm pack --silent zod@3.25.76)"
        mkdir project
        mv package/src project
        cd project
        echo '{"type": "module"}' > package.json
        # The published package has its tests, but not their configuration.
        echo 'export default { resolve: { alias: { zod: process.cwd() + "/src" } } }' > vitest.config.js
        npm install --ignore-scripts --no-audit vitest@3.2.4 vite@6
    } ;;
go)
    probe='go version' edited=mux.go tests='go test ./...'
    fetch() { debian golang-github-gorilla-mux; } ;;
ninja)
    probe='cmake --version && ninja --version' edited=cJSON_Utils.c tests='sh -c "ninja -C build && ctest --test-dir build"'
    configure='cmake -GNinja -B build -DENABLE_CJSON_UTILS=ON -DENABLE_CUSTOM_COMPILER_FLAGS=OFF'
    fetch() { debian cjson; } ;;
automake)
    probe='automake --version && libtoolize --version' edited=src/reader.c tests='make -C build check'
    configure='sh -c "mkdir -p build && cd build && ../configure --disable-static CFLAGS=-g"'
    fetch() { debian libyaml && autoreconf -fi project; } ;;
cargo)
    probe='cargo --version' edited=src/eval.rs tests='cargo test --tests'
    fetch() { crate semver 1.0.26; } ;;
dotenv)
    probe='python3 -c "import pytest, sh, click"' edited=src/dotenv/main.py comment='# edited'
    # These two files need the package itself, and IPython, to be installed.
    tests='env PYTHONPATH="$PWD/src" python3 -m pytest --ignore tests/test_cli.py --ignore tests/test_ipython.py'
    fetch() { pypi python-dotenv 1.0.1; } ;;
strsim)
    probe='cargo --version' edited=src/lib.rs tests='cargo test --tests'
    fetch() { crate strsim 0.11.1; } ;;

# `install` gives the copy at home its software, and puts the archives in $MIRROR. `baseline` prints a command that installs them, and tests.
new-cargo)
    probe="need rustup cc openssl && /usr/bin/python3 -c 'import tomllib'"
    # The node cannot see the laptop's `work`.
    rust='"${PWD%/*/*}/work/rust"'
    tests="env RUSTUP_HOME=$rust $rust/cargo test --tests"
    baseline="RUSTUP_HOME=\"\$PWD/.rustup\" sh -c 'rustup toolchain install stable --profile minimal --no-self-update && cargo +stable test --tests'"
    fetch() { crate strsim 0.11.1; }
    install() {
        sysroot=$(rustc --print sysroot) rust=../../work/rust
        mirror toolchain "$MIRROR" "$sysroot"
        [ ! -d $rust ] || return 0
        mkdir -p "$rust/toolchains/${sysroot##*/}"
        cp -a "$sysroot/bin" "$sysroot"/lib* "$rust/toolchains/${sysroot##*/}"
        cp "$(command -v rustup)" $rust/cargo
        printf 'version = "12"\ndefault_toolchain = "%s"\n' "${sysroot##*/}" > $rust/settings.toml
    } ;;
new-*)
    probe="need uv openssl && /usr/bin/python3 -c 'import tomllib'" tests='.venv/bin/python main.py'
    case $2 in
    new-torch)
        fetch() {
            uv_project torch==2.16.0 numpy==2.4.6
            printf '%s\n' 'import torch' 'from torch import nn' 'model = nn.Sequential(nn.Linear(8, 16), nn.ReLU(), nn.Linear(16, 1))' \
                'optimizer = torch.optim.Adam(model.parameters())' 'for _ in range(5):' '    optimizer.zero_grad()' \
                '    model(torch.randn(32, 8)).square().mean().backward()' '    optimizer.step()' > main.py
        } ;;
    new-sklearn)
        fetch() {
            uv_project scikit-learn==1.9.1
            printf '%s\n' 'from sklearn import datasets, ensemble' 'data = datasets.load_iris(return_X_y=True)' \
                'print(ensemble.RandomForestClassifier(10).fit(*data).score(*data))' > main.py
        } ;;
    new-pytest)
        # The tests of permissions fail for root.
        tests='env PYTHONPATH="$PWD/src" .venv/bin/python -m pytest --ignore tests/test_cli.py --ignore tests/test_ipython.py'
        tests="$tests -k \"not permission_error and not unauthorized\""
        fetch() { pypi python-dotenv 1.0.1 && uv_project pytest==9.2.0 sh click; } ;;
    esac
    sync='uv sync --frozen --no-config --python /usr/bin/python3'
    baseline="sh -c '$sync && $tests'"
    # The run leaves the bytecode that a user's environment has.
    install() { $sync && mirror wheels "$MIRROR" && env -u PYTHONDONTWRITEBYTECODE sh -c "$tests"; } ;;

# An installer's cache is `.store`. Its command takes the place of the tests, and its edit removes what it has installed.
npm)
    probe='npm --version' tests='npm ci --offline --no-audit --no-fund --no-update-notifier --cache .store'
    edit() { rm -r node_modules; }
    fetch() { node_project && npm install --ignore-scripts --no-audit --cache .store && edit; } ;;
pnpm)
    # Recent versions would otherwise check the lock file against the registry.
    probe='pnpm --version' tests='pnpm install --offline --frozen-lockfile --config.trust-lockfile=true --store-dir .store'
    edit() { rm -r node_modules; }
    fetch() { node_project && pnpm install --ignore-scripts --store-dir .store && edit; } ;;
uv)
    probe='uv --version' tests='uv sync --offline --frozen --cache-dir .store'
    edit() { rm -r .venv; }
    fetch() {
        mkdir project
        cd project
        printf '%s\n' '[project]' 'name = "user"' 'version = "1"' 'requires-python = ">=3.9"' \
            'dependencies = ["flask==3.1.0", "requests==2.32.3", "rich==13.9.4"]' > pyproject.toml
        uv sync --cache-dir .store
        edit
    } ;;
uv-add)
    # Its cache is outside the checkout, as a user's is.
    probe='uv --version' tests='uv add --offline --no-index --find-links wheels --cache-dir ../uv-cache flask'
    edit() { uv remove --offline --no-index --cache-dir ../uv-cache flask && rm -r ../uv-cache; }
    fetch() { uv_project && wheels flask==3.1.0; } ;;

# The command of an everyday tool takes the place of the tests too.
untar)
    probe='need tar gzip' edited=README.md tests='sh -c "rm -rf libffi && tar xzf libffi.tar.gz"'
    fetch() { need cargo && crate libffi-sys 2.3.0 && cd project && tar czf libffi.tar.gz libffi && rm -r libffi; }
    result() { new_files libffi; } ;;
tsc)
    probe='need node' edited=src/immer.ts tests='sh -c "rm -rf dist && .tools/node_modules/.bin/tsc"'
    fetch() {
        need npm
        tar xf "$(npm pack --silent immer@10.1.1)"
        mkdir project
        mv package/src package/package.json project
        # The published package has its sources, but neither their configuration nor Node's types.
        echo 'declare const process: { env: Record<string, string> }' > project/src/process.d.ts
        echo '{"compilerOptions": {"outDir": "dist", "declaration": true, "strict": true, "target": "es2020",
            "module": "commonjs", "lib": ["es2020"], "types": []}}' > project/tsconfig.json
        link_tools
        npm install --ignore-scripts --no-audit --prefix "$TOOLS" typescript@5.9.3
    }
    edit() { append 'export const edit@ = @'; }
    result() { new_files dist; } ;;
configure)
    probe='need cc c++ make' edited=README.md tests='sh ./configure --disable-builddir --disable-docs'
    fetch() { need cargo && crate libffi-sys 2.3.0 && mv project crate && mv crate/libffi project; }
    # The headers are replaced only if they change, and the makefiles contain the checkout's path.
    result() { is_new config.status && is_new Makefile && cksum fficonfig.h include/ffi.h; } ;;
mypy)
    probe=need_python edited=src/itsdangerous/signer.py tests='.tools/bin/mypy --no-warn-unused-ignores'
    fetch() {
        pypi itsdangerous 2.2.0
        # This mypy no longer supports the version that the project names.
        sed -i '/^python_version/d' project/pyproject.toml
        python_tools mypy==2.5.0 ast_serialize==0.13.1 librt==0.17.0 mypy_extensions==1.2.0 pathspec==1.1.1 typing_extensions==4.16.0
    }
    edit() { append 't.reveal_type(@)'; }
    result() { printf %s "$OUTPUT" | grep -o 'Literal\[[0-9]*\]'; } ;;
rebuild)
    probe='need cargo cc' edited=src/lib.rs tests='cargo test --lib'
    fetch() { crate strsim 0.11.1; }
    edit() { append '#[test] fn edit_@() {}'; }
    result() { printf %s "$OUTPUT" | grep -o 'edit_[0-9]*\|[0-9]* passed' | sort | grep .; } ;;
django)
    probe=need_python edited=website/urls.py comment='# edited' tests='sh -c "rm -f db.sqlite3 && .tools/bin/python manage.py migrate"'
    fetch() {
        mkdir project
        printf '%s\n' django==5.2.20 asgiref==3.14.0 sqlparse==0.6.1 > project/requirements.txt
        python_tools -r project/requirements.txt
        "$TOOLS/bin/django-admin" startproject website project
    }
    result() {
        is_new db.sqlite3
        .tools/bin/python -c 'import sqlite3, sys; print(*(row for query in sys.argv[1:] for row in sqlite3.connect("db.sqlite3").execute(query)), sep="\n")' \
            'pragma integrity_check' 'select name from sqlite_master order by 1' 'select app, name from django_migrations order by 1, 2'
    } ;;
tox)
    probe=need_python edited=tests/test_itsdangerous/test_signer.py tests='.tools/bin/tox -q'
    fetch() {
        pypi itsdangerous 2.2.0
        link_tools && /usr/bin/python3 -m venv "$TOOLS" && "$TOOLS/bin/pip" install tox==4.73.0
        cd project
        wheels 'flit_core<4' pytest==9.2.0 freezegun
        set_env='set_env = PIP_NO_INDEX=1
    PIP_FIND_LINKS={tox_root}/wheels'
        printf '%s\n' '[tox]' 'env_list = py' '[pkgenv]' "$set_env" '[testenv]' "$set_env" 'deps = pytest' '    freezegun' \
            'commands = pytest -q' > tox.ini
    }
    edit() { append 'def test_edit_@(): pass'; }
    result() { printf %s "$OUTPUT" | grep -o '[0-9]* passed'; } ;;
pip)
    probe=need_python edited=README comment='edited'
    tests='sh -c "/usr/bin/python3 -m venv --clear --without-pip .venv && .tools/bin/pip --python .venv install -q --no-index -f wheels flask"'
    fetch() { mkdir project && link_tools && /usr/bin/python3 -m venv "$TOOLS" && cd project && echo > README && wheels flask==3.1.0; }
    result() { new_files .venv/lib | grep '\.py$'; } ;;
esac

case $1 in
probe) eval "$probe" ;;
fetch | edit | install | result) "$1" ;;
configure) echo "$configure" ;;
baseline) echo "$baseline" ;;
tests) echo "$tests" ;;
esac
