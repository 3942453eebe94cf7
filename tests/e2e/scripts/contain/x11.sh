# The server demands a cookie, which is stored under home's host name.
set -e
export XAUTHORITY=$PWD/cookies
cookie=00112233445566778899aabbccddeeff
mkfifo ready
touch server cookies
xauth -f server add :0 . $cookie
# Other tests' programs probe the low numbers.
Xvfb :$((1000 + $$ % 20000)) -noreset -auth server -listen tcp -displayfd 1 -screen 0 400x300x24 > ready 2> log &
trap 'kill $!; wait; rm ready log server cookies' EXIT
read number < ready
xauth add :$number . $cookie

DISPLAY=:$number $AF xdpyinfo | grep dimensions
DISPLAY=localhost:$number $(echo $AF | sed "s/--contain/& --home-port $((6000 + number))/") xdpyinfo | grep dimensions
DISPLAY=:$number $AF env XAUTHORITY=/dev/null xdpyinfo > /dev/null 2>&1 || echo refused

# This client would use shared memory.
printf 'P6 1 1 255 abc' > picture.ppm
DISPLAY=:$number $AF feh --no-fehbg --bg-scale picture.ppm
DISPLAY=:$number xwd -root | tail -c 40000 | md5sum
