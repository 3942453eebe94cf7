$AF python3 unpack.py > seen
echo $?
stat -c '%n %i %h %s %b %f %.9Y %.9Z' $(cut -d' ' -f1 seen) | tr -d . | diff - seen
rm seen
