# Programs that compare an inherited descriptor with a file name. Runs at home, in an empty directory.
exec 2>&1
ulimit -f 2000

seq -f 'error %g' 3000 > xaa
$AF grep -r error . > found
$AF cat xaa found >> found
$AF split -l 10 - < xaa
wc xaa found

mkfifo queue
echo queued > queue &
$AF cp queue copy
wait
cat copy

for name in xaa queue . /dev/null /dev/ptmx; do
    if [ -d $name ]; then exec 3< $name; else exec 3<> $name; fi
    echo $name $($AF stat -L -c %d:%i $name - /dev/stdin <&3 | uniq | wc -l)
done
