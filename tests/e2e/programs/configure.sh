#!/bin/sh
# Mimics an Autoconf script: probes each header and function by compiling small temporary files.
exec 5>config.log
as_echo() { printf '%s\n' "$*"; }
checking() { printf 'checking %s... ' "$1"; as_echo "checking $1" >&5; }
result() { as_echo "$1"; as_echo "result: $1" >&5; }
try() {
    cat confdefs.h - > conftest.c
    if ${CC-cc} $1 conftest.c -o conftest 2> conftest.err && test -s conftest; then
        ac_status=0
    else
        ac_status=$?
        sed 's/^/| /' conftest.c >&5
    fi
    grep -v '^ *+' conftest.err > conftest.er1
    mv -f conftest.er1 conftest.err
    rm -f conftest.err conftest conftest.c
    return $ac_status
}
define() {
    name=`as_echo "HAVE_$1" | sed 'y%abcdefghijklmnopqrstuvwxyz./%ABCDEFGHIJKLMNOPQRSTUVWXYZ__%'`
    cat >> confdefs.h <<END
#define $name 1
END
}
srcdir=`dirname "$0"`
ac_pwd=`pwd` && test -n "$ac_pwd"
: > confdefs.h
for header in stdio.h sys/time.h no/such.h unistd.h; do
    checking "for $header"
    if as_echo "#include <$header>" | try -c; then result yes; define $header; else result no; fi
done
for function in mmap nosuch strdup; do
    checking "for $function"
    if as_echo "char $function(); int main(void) { return $function(); }" | try -w; then result yes; define $function; else result no; fi
done
i=0
while test $i -lt $((12 * SCALE)); do
    i=`expr $i + 1`
    (umask 077; mkdir conf$$.dir) && as_echo "$i" > conf$$.dir/file
    ln -s conf$$.dir/file conf$$.link && cat conf$$.link | sed 's/$/ is there/' >> config.list
    rm -f conf$$.link conf$$.dir/file
    rmdir conf$$.dir
done
checking "what is wanted"
cat > config.status <<END
sed 's|@prefix@|/usr|; s|@count@|$i|' $srcdir/Makefile.in > Makefile
END
sh ./config.status
result "`sort config.list | tail -n 1`"
rm -f confdefs.h config.status
