# Usage: STEP PROJECT
# The steps of `afield bench edit --projects` and `laptop`. `fetch` creates ./project, `edit` runs in a copy of it, and the last two print commands.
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

# An installer's cache is `.store`. Its command takes the place of the tests, and its edit removes what it has installed.
npm)
    probe='npm --version' tests='npm ci --offline --no-audit --no-fund --no-update-notifier --cache .store'
    edit() { rm -r node_modules; }
    fetch() { node_project && npm install --ignore-scripts --no-audit --cache .store && edit; } ;;
pnpm)
    probe='pnpm --version' tests='pnpm install --offline --frozen-lockfile --store-dir .store'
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
esac

case $1 in
probe) eval "$probe" ;;
fetch | edit) "$1" ;;
configure) echo "$configure" ;;
tests) echo "$tests" ;;
esac
