printf '#!/bin/sh\necho interpreted "$@"\n' >interpreter
printf 'MZ\220\0\n' >tool.exe; echo ': >misread' >tool.text; echo 'echo plain' >plain
chmod +x interpreter tool.* plain
formats=/proc/sys/fs/binfmt_misc
mount -t binfmt_misc none $formats
echo ":magic:M::MZ::$PWD/interpreter:P" >$formats/register
echo ":extension:E::text::$PWD/interpreter:" >$formats/register

# The node has run these files as scripts before they get their links.
cp tool.text soft; cp tool.text hard
afield run --stay sh -c './soft; ./hard; rm misread'
ln -s soft soft.text; ln hard hard.text

for tool in ./soft.text ./hard.text ./tool.exe ./tool.text; do
    test "$(afield run perl -e 'system @ARGV' $tool x)" = "$($tool x)"
    for option in --stay --contain; do
        refuses 'binfmt_misc.*--on home' afield run $option sh -c "$tool; exit"
        refuses 'binfmt_misc.*--on home' afield run $option $tool
    done
done
test ! -e misread
says '^plain$' afield run --stay sh -c ./plain

says '^interpreted' env AFIELD_GO=tool.exe afield run --spread --on embedded sh -c './tool.exe spread; exit'
if afield log | grep ' start .*tool.exe spread'; then exit 1; fi
