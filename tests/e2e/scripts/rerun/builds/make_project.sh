mkdir p
cd p
for f in a b c d; do
    echo \#warning $f > $f.$SUFFIX
    for i in $(seq 40); do
        echo "int $f$i(int n) { int s = 0; for (int i = 0; i < n; i++) s += i * i % ($i + n); return s; }"
    done >> $f.$SUFFIX
done
echo 'int main() {}' > main.$SUFFIX
printf 'out/program: out/a.o out/b.o out/c.o out/d.o out/main.o\n\t$(CC) -o $@ $^\n' > Makefile
printf 'out/%%.o: %%.%s\n\t$(CC) -O2 -MD $(PIPE) -c -o $@ $<\nout/a.o: PIPE = -pipe\n' $SUFFIX >> Makefile
