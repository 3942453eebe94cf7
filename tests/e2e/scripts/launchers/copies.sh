# The node's home directory is `n`. It has one of these files, and a version of the other that differs in one byte.
mkdir tools n/tools
for name in same similar; do head -c 6M /dev/urandom | tee n/tools/$name >tools/$name; done
printf a | dd of=tools/similar bs=1 seek=5000000 conv=notrunc
printf b | dd of=n/tools/similar bs=1 seek=5000000 conv=notrunc
# The node's own program equals this. The original's ctime changes whenever another test links to it.
cp "$(command -v afield)" program

sent() { afield ps --links --json | awk -F '[ ,]+' '/bytes_out/ { sum += $3 } END { print sum }'; }
# read_on NODE FILE: sets `mib` to what home has sent for it.
read_on() {
    afield run --on $1 cksum /dev/null
    local before=$(sent)
    [ "$(afield run --on $1 cksum "$2")" = "$(cksum "$2")" ]
    mib=$((($(sent) - before) >> 20))
}

afield node add box ssh://box --options priority=normal
read_on box tools/same; ((mib == 0))
read_on box tools/similar; ((mib < 3))
read_on box program; ((mib == 0))

# The same account, lent. Its cache has nothing of the file, which the login has not had to fetch.
afield agent stop; afield node remove box
add
read_on big tools/same; ((mib >= 6))
