# Downloads the Debian source package $1 and unpacks it as ./$1. Private package lists leave the system's
# configuration unchanged.
set -eu
mkdir -p apt/parts apt/lists/partial
for file in /etc/apt/sources.list /etc/apt/sources.list.d/*; do
    [ ! -f "$file" ] || sed 's/^deb /deb-src /; s/^Types:.*/Types: deb-src/' "$file" > "apt/parts/${file##*/}"
done
private() {
    "$@" -qq -o Dir::Etc::SourceList=/dev/null -o "Dir::Etc::SourceParts=$PWD/parts" \
        -o "Dir::State::Lists=$PWD/lists" -o "Dir::Cache=$PWD"
}
cd apt
# Third-party repositories often have no source packages.
private apt-get update || true
# An archive may list a version whose files are gone, so use the newest one that downloads.
for version in $(private apt-cache showsrc "$1" | sed -n 's/^Version: //p' | sort -uVr); do
    private apt-get source "$1=$version" && break
done
mv "$1"-*/ "../$1"
cd ..
rm -r apt
