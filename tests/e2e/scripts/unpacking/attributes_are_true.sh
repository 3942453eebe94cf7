$AF python3 unpack.py > seen
echo $?
while read -r line; do
    real=$(stat -c '%n %i %h %s %b %f %.9Y %.9Z' "${line%% *}" | tr -d .)
    # A node that chooses the times cannot know how much later the ctime will be.
    [[ ${real% *} = "${line% *}" && ${real##* } -ge ${line##* } ]] || echo "$line, but $real"
done < seen
rm seen
