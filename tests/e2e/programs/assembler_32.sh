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
nm a.o script.o
