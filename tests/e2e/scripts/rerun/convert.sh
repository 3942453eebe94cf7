# Turns each file in inbox into a result in out, which ends with the line "end". It loses nothing if it is killed,
# and can then be started again. The argument is the method. A consumer may remove an original that has a result,
# and then move the result to taken.
is_done() { grep -qsx end out/$1 || [ -e taken/$1 ]; }

if [ $1 = gather ]; then
    is_done all && exit
    { for file in inbox/*; do cat $file || exit; done; echo end; } > work/all && mv work/all out/all
    exit
fi

for file in inbox/*; do
    name=${file##*/}
    is_done $name || [ ! -e $file ] || case $1 in
        move) echo end >> $file && mv $file out/$name ;;
        convert) { cat $file && echo end; } > work/$name && mv work/$name out/$name && rm -f $file ;;
        publish) { cat $file && echo end; } > work/$name && sync work/$name && mv work/$name out/$name ;;
        write) { cat $file && echo end; } > out/$name ;;
    esac || exit
done
