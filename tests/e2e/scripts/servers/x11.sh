numbers=$(for i in {1..100}; do ipcmk -M 400000; done | sed 's/.* //')
shoot() { xwd -root -silent | tail -c 480000 > $1; }
drawn() {
    await eval "shoot a && shoot b && cmp -s a b && ! cmp -s a $1"
    md5sum < a
}
mkfifo ready
$server Xvfb -noreset -displayfd 1 -screen 0 400x300x24 > ready 2> log &
server=$!
read number < ready
export DISPLAY=:$number
shoot empty
$client feh --geometry 300x200+0+0 $PWD/picture.png &
drawn empty
await not kill $! 2> /dev/null
wait $!
echo $?
mv a shown
drawn shown
cmp a empty && echo empty again
$client xdpyinfo | grep -e MIT-SHM -e dimensions
kill $server
wait $server
echo $?
for number in $numbers; do ipcrm -m $number; done
rm ready log empty a b shown picture.png
