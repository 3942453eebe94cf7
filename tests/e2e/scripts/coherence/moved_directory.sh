# Home moves the directory above a guest's working directory, and then that itself. The guest never names the new place.
mkdir -p w/a/s/t w/b w/c/unseen
for place in a b c/unseen; do echo $place > w/$place/place; done
mkfifo to from
cat > guest << 'END'
echo ready
while read -r place; do
    until [ "$(cat ../../place 2>/dev/null)" = "$place" ]; do :; done
    echo result > ../../out
    /bin/pwd -P | sed 's|.*/w/||'
done
END
top=$PWD
(cd w/a/s/t && $AF sh "$top/guest" < "$top/to" > "$top/from") &
exec 4> to 5< from
hear() { read -r line <&5; echo "$line"; }
hear
mv w/a/s w/b; echo b >&4; hear
mkdir w/c/unseen/other; mv w/b/s/t w/c/unseen/other/u; echo c/unseen >&4; hear
exec 4>&-
wait $!
find w -name out | sort
rm -r w to from guest
