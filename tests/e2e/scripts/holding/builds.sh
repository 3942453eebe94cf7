# `builds.sh TOOL DIRECTORY` edits a project and builds it with make or ninja, and prints what that rebuilds each time.
set -e
tool=$1
mkdir "$2"
cd "$2"
cat > Makefile <<'END'
all: a.o b.o c.o ; cat $^ > $@; echo $@ >> built
%.o: %.c generated ; cat $^ > $@; echo $@ >> built
generated: header ; cat $^ > new; mv new $@; echo $@ >> built
END
cat > build.ninja <<'END'
rule join
  command = cat $in > $out; echo $out >> built
build generated: join header
build a.o: join a.c generated
build b.o: join b.c generated
build c.o: join c.c generated
build all: join a.o b.o c.o
END
for name in a.c b.c c.c header; do echo "$name" > "$name"; done

for edit in : 'touch a.c' 'echo more >> b.c' 'echo new > header' 'cp a.c new; mv new c.c' 'rm b.o' 'chmod 600 a.c' 'touch c.o' 'touch -d @9 a.o'; do
    # Natively too, changes within one tick of the kernel can have the same time.
    sleep 0.02
    eval "$edit"
    for round in 1 2; do
        : > built
        "$tool" -j 2 > /dev/null
        echo "$edit, $round: $(sort built | xargs)"
    done
done
cat all
