# Each function times a command, and prints whether the figures include what burn.py uses.
gnu() { /usr/bin/time -f '%U %S %M' "$@" 2>&1 | awk '{ print "cpu", ($1 + $2 > 0.45), "memory", ($3 > 100000) }'; }
keyword() { TIMEFORMAT='%U %S'; { time "$@"; time /bin/true; } 2>&1 | awk '{ print NR == 1 ? "cpu" : "next", ($1 + $2 > 0.45) }'; }
export -f gnu keyword

# Times burn.py as a child, and then as a grandchild.
spread python3 "sent python3 $how /usr/bin/python3 burn.py; sent python3 $how bash -c '(/usr/bin/python3 burn.py; :); :'"
