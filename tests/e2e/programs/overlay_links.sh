# Changes hard links of an overlay's lower layer, which separates them, and of its upper layer, which does not.
set -e
mkdir area; mount -t tmpfs none area; cd area
mkdir lower upper work merged
for name in a b c d; do echo old > lower/${name}1; ln lower/${name}1 lower/${name}2; done
mount -t overlay -o lowerdir=lower,upperdir=upper,workdir=work,index=off,userxattr none merged
cd merged
echo old > e1; ln e1 e2

$AF sh -c 'ls -l > /dev/null; grep . *'
echo home > a1; echo home > b2
$AF sh -c 'for name in c1 d2 e2; do echo guest >> $name; done; grep . *'
grep . *
rm a1 b2; echo again > a2; echo again > b1
$AF grep . *
[ -z "$AF" ] || ${AF%% *} agent stop > /dev/null
