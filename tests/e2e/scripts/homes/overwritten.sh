cat >program.c <<'END'
#include <fcntl.h>
#include <stdio.h>
#include <unistd.h>
int main(int count, char **arguments) {
    close(creat("begun", 0644));
    while (access("go", F_OK)) usleep(10000);
    puts(TEXT);
}
END
cc -o one -DTEXT='"one"' program.c; cc -o two -DTEXT='"two"' program.c
touch -r one two

# An open writer keeps home from protecting the file, however slow the test is. A contained job has no protection.
start() { rm -f begun go; cp -p one program; [ $1 = --contain ] || exec 3<>program; afield run $1 sh -c './program; true' >output 2>message 3>&- & job=$!; await test -e begun; }
finish() { exec 3>&-; : >go; status=0; wait $job || status=$?; cat message; }

for option in --stay --contain; do
    for change in 'cp two program' 'dd if=two of=program conv=notrunc; touch -r one program'; do
        start $option; eval "$change"; finish
        test $status = 125; grep 'program was overwritten.*`mv`' message
        says '^two$' afield run $option ./program
    done

    for change in 'touch program' 'touch -m program; chmod 700 program; ln -f program link' 'install two program'; do
        start $option; eval "$change"; finish
        test "$status $(cat output message)" = '0 one'
    done

    # The job's own writes, and those after the program's end, are legal.
    rm begun
    afield run $option sh -c './program; cp one program; rm begun go; : >copied; ./program; : >ended; until [ -e last ]; do sleep 0.02; done; ./program' >output & job=$!
    await test -e copied; await test -e begun; touch program go
    await test -e ended; await cp two program; : >last
    wait $job; test "$(xargs <output)" = 'two one two'
    rm copied ended last
done

# A process that has moved has not called `execve` on its node. By the time of the write, home may have protected its program.
rm begun go; install one program
./program >output 2>message & job=$!
await test -e begun; afield move $job embedded
if cp two program; then expected=125; else expected=0; fi
finish; test $status = $expected
