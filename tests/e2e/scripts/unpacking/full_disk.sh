[ $(id -u) = 0 ] || r=-r
mkdir t
unshare $r -m sh -c 'mount -t tmpfs -o size=4g,nr_inodes=30 none t && cd t && $AF python3 ../unpack.py'
