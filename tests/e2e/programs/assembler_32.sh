# Compiles with a 32-bit assembler, which is a stub that executes the real one, and uses it in other ways.
set -e
mkdir tools
as --32 -o stub.o <<END
.globl _start
_start: pop %eax; mov %esp, %ecx; lea 4(%esp,%eax,4), %edx; mov \$path, %ebx; mov \$11, %eax; int \$0x80
path: .asciz "$(command -v as)"
END
ld -m elf_i386 -o tools/as stub.o
echo 'int f(void) { return 1; }' > a.c
printf '#!tools/as -oscript.o\ng: ret\n' > script; chmod +x script

$AF gcc -Btools/ -c a.c
$AF sh -c 'exec ./script'

# With a pipe from its vfork parent, the assembler's process cannot move, so the compilation starts again at home.
if [ "$AF" ]; then
    export afield=${AF%% *} AFIELD_GO=gcc AFIELD_STAY=grep,afield
    $afield run --spread sh -ec 'until gcc -Btools/ -pipe -c a.c -o piped.o || exit; $afield log | grep "starts again" > /dev/null; do :; done
        gcc -Btools/ -pipe -c a.c -o piped.o'
    if $afield log | grep -e 'shares memory' -e 'node was lost'; then exit 1; fi
else
    gcc -Btools/ -pipe -c a.c -o piped.o
fi
nm a.o piped.o script.o
