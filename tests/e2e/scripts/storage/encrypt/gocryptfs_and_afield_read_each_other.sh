mkdir -p vault mounted sample/confidential
echo secret > ~/password
cd sample
for size in 0 1 4095 4096 4097 300000; do yes confidential | head -c $size > confidential/$size; done
for length in 175 176 255; do
    name=$(printf %${length}s | tr ' ' n)
    mkdir $name
    echo data > $name/$name
done
ln -s confidential/1 symbolic
ln confidential/1 hard
mkfifo fifo
echo data > $'\xff\n'
truncate -s 3M sparse
echo data >> sparse
truncate -s 4M sparse
setfattr -n user.key -v confidential hard
cd ..
summary='cd $0; find . ! -type d -printf "%p %M %n %s %l\n" -type f -exec cksum {} + | sort; getfattr -d hard | grep .'
expected=$(sh -c "$summary" sample)
LAYERS="--encrypt vault --password-file $HOME/password"
tar cS --xattrs sample | job tar x --xattrs -C vault
unshare -rm sh -ec 'gocryptfs -q -nosyslog -passfile ~/password vault mounted > /dev/null 2>&1; trap "umount mounted" EXIT
            cp -a sample mounted/theirs; sh -c "$0" mounted/sample' "$summary" | diff -a - <(echo "$expected")
equal "$(job sh -c "$summary" vault/theirs)" "$expected"
(($(du -sk vault | cut -f 1) < 2000))
job test ! -e ~/password
$afield agent stop > /dev/null 2>&1
rm -r sample
# The node may still be renaming new files in its cache.
for as in "" "$AS_NODE"; do
    $as grep -rlsD skip --exclude=afield confidential .. ||
        $as find .. -ignore_readdir_race -type d ! -readable -prune -o \( -name '*confidential*' -o \
            -lname '*confidential*' \) -print
done
job rm -r vault/{sample,theirs}
ls vault
