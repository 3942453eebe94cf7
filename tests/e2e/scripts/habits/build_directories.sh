# shellcheck shell=bash disable=SC2016
# The volumes that `afield init` proposes are where the tools really build.

# builds_in FILE COMMAND: after `afield init`, the command writes FILE on the node.
builds_in() {
    afield init --approve
    rm -f "$1"
    job sh -ec "$2; test -e $1"
    test ! -e "$1"
}

mkdir -p ../presets/out; cd ../presets || exit
printf '%s\n' 'cmake_minimum_required(VERSION 3.21)' 'project(demo NONE)' 'install(FILES CMakeLists.txt DESTINATION .)' >CMakeLists.txt
echo '{"version": 3, "configurePresets": [
    {"name": "base", "hidden": true, "binaryDir": "${sourceDir}/out/build/${presetName}", "installDir": "${sourceDir}/out/install"},
    {"name": "debug", "inherits": "base"}]}' >CMakePresets.json
builds_in out/build/debug/Makefile 'cmake --preset debug; cmake --install out/build/debug; rm -r out/build/debug; cmake --preset debug'
test -e out/install/CMakeLists.txt

mkdir ../cmake; cp CMakeLists.txt ../cmake; cd ../cmake || exit
cmake -B cmake-build-debug
builds_in cmake-build-debug/Makefile 'cmake -B cmake-build-debug'

mkdir ../meson; cd ../meson || exit
echo "project('demo')" >meson.build
meson setup _build
builds_in _build/build.ninja 'meson setup _build'
