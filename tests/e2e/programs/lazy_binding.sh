# Moves lazy_binding.c from a home that claims to lack AVX, and prints each exit status.
ulimit -c 0
cc -DLIBRARY -shared -fPIC -nostdlib -Wl,-z,lazy -o library.so lazy_binding.c
cc -c lazy_binding.c
cc -Wl,-z,now -o dynamic lazy_binding.o
cc -static -s -o static lazy_binding.o 2> /dev/null

begin() { "$@" < in > out & p=$!; exec 3> in 4< out; read ready <&4; }
moved() { name=$1; shift; begin "$@"; move node; printf '%s: ' $name; stop; }

begin ./dynamic small; printf 'unmoved: '; stop 2> /dev/null
moved dynamic ./dynamic small
moved static ./static small
moved xsave env GLIBC_TUNABLES=glibc.cpu.hwcaps=-XSAVEC ./dynamic small
moved interpreter /lib64/ld-linux-x86-64.so.2 ./dynamic small
moved midway ./dynamic midway

begin ./dynamic small; afield checkpoint --exit -o saved $p > /dev/null 2>&1; stop > /dev/null 2>&1
AFIELD_CPU_WITHOUT= afield restore saved < /dev/null 2> /dev/null; echo "restored: status $?"

begin ./dynamic stack; move node 2>&1 | grep -o 'signal stack of 3072 bytes'; stop
