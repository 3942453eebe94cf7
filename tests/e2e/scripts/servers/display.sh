export XDG_RUNTIME_DIR=$PWD/run WAYLAND_DISPLAY=display
mkdir -m 700 run
printf '%s\n' '[core]' idle-time=0 '[shell]' clock-format=none panel-position=none locking=false \
    animation=none startup-animation=none close-animation=none > run/weston.ini
shoot() { (cd run && rm -f *.png && weston-screenshooter && mv *.png $1); }
drawn() {
    until shoot a && shoot b && cmp -s run/a run/b && [ $(wc -c < run/a) -gt 10000 ] &&
        ! cmp -s run/a $1; do sleep 0.05; done
    md5sum < run/a
}
$server weston --backend=headless-backend.so --use-pixman --width=640 --height=480 --socket=display \
    --debug -c $PWD/run/weston.ini > run/log 2>&1 &
server=$!
await shoot a 2> /dev/null
drawn nothing
cp run/a run/empty
$client weston-image $PWD/picture.png &
drawn run/empty
kill $!
wait $!
echo $?
cp run/a run/shown
drawn run/shown
cmp run/a run/empty && echo empty again
kill $server
wait $server
echo $?
rm -r run picture.png
