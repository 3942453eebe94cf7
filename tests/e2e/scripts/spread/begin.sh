# A job spreads to the embedded node only if that is named.
case $AF in *--on*) on= ;; *) on=--on=embedded ;; esac
S=${AF:+"env AFIELD_GO=awk,burn,cc1 ${AF% --} $on --spread --"}
printf '#!/usr/bin/awk -f\nBEGIN { for (i = 0; i < 1000000; i++) x += i %% ARGV[1]; print x, ARGV[1] }\n' > burn
chmod +x burn
