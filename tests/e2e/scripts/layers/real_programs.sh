mkdir -p src/demo src/demo-1.dist-info secret; echo key > secret/key
echo 'int puts(const char *); int main(void) { puts("built"); }' > src/tool.c
printf 'VPATH = ../src\ninstall: tool\n\tinstall -D tool prefix/bin/tool\n\tln -s tool prefix/bin/alias\n' > src/Makefile
echo 'print("imported")' > src/demo/__init__.py
printf 'Metadata-Version: 2.1\nName: demo\nVersion: 1\n' > src/demo-1.dist-info/METADATA
printf 'Wheel-Version: 1.0\nRoot-Is-Purelib: true\n' > src/demo-1.dist-info/WHEEL
: > src/demo-1.dist-info/RECORD
(cd src; python3 -m zipfile -c demo-1-py3-none-any.whl demo demo-1.dist-info)
mv workload.sh src/all
mkdir w; sh src/all > expected; mv w native
same() { mkdir w; run "$@" sh src/all > found; diff expected found && diff -r native w && echo same; rm -r w; }
