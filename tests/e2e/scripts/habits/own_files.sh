# shellcheck shell=bash disable=SC2154,SC2088
# `own` may name files, also below the home directory. They need not exist, and give a job no access.
afield agent stop
export HOME=$top/me; mkdir "$HOME"
rm afield.toml; touch Cargo.toml
says "outside the project, to $HOME/.cargo/.package-cache" afield init --approve
grep -F '"~/.cargo/.global-cache"' afield.toml
is_quiet() { job true 2>../said; not grep 'left out' ../said; }
is_quiet
mkdir ../cargo; ln -s ../cargo ~/.cargo; echo secret >~/.cargo/.package-cache
is_quiet

ln -s .package-cache ~/.cargo/.global-cache
says '.global-cache` is left out' job true

afield node set big --restrict
echo secret >~/private; echo 'own = [".", "~/private"]' >afield.toml; afield init --approve
job cat afield.toml
refuses 'cat: .*private' job cat ~/private

rm afield.toml
says '"~/tools/.package-cache"' env CARGO_HOME="$HOME/tools" afield init
(cd; touch setup.py; refuses 'is your home directory' afield init; test ! -e afield.toml)
