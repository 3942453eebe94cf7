# Usage: STEP PROJECT
# The steps of `afield bench edit --projects`. `fetch` creates ./project, `edit` runs in a copy of it, and the last two print commands.
set -eu
debian() { sh -c "$FETCH_SOURCE" sh "$1" && mv "$1" project; }
configure=true comment='/* edited */'

case $2 in
pytest)
    probe='python3 -m pytest --version' edited=src/click/utils.py comment='# edited' tests='env PYTHONPATH=src python3 -m pytest'
    fetch() {
        python3 -m pip download --no-deps --no-binary click click==8.1.7
        tar xf click-*.tar.gz
        mv click-*/ project
    } ;;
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
    fetch() {
        printf '%s\n' '[workspace]' '[package]' 'name = "user"' '[lib]' 'path = "lib.rs"' '[dependencies]' 'semver = "=1.0.26"' > Cargo.toml
        cargo vendor
        mv vendor/semver project
        echo '[workspace]' >> project/Cargo.toml
        cargo fetch --manifest-path project/Cargo.toml
    } ;;
esac

case $1 in
probe) eval "$probe" ;;
fetch) fetch ;;
# A new first line changes the line numbers, so that Go cannot reuse the tests' results.
edit) sed -i "1i $comment" "$edited" ;;
configure) echo "$configure" ;;
tests) echo "$tests" ;;
esac
