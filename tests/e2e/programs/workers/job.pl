for $n (1 .. $ARGV[0]) {
    next if open $results[$n], '-|';
    open STARTED, '>', "started.$$";
    do { $x = 0; $x = ($x * 31 + $_ + $n) % 1000003 for 1 .. 100000 } until -e 'enough';
    print "$n $x\n";
    exit $n;
}
for $n (1 .. $ARGV[0]) {
    print readline $results[$n];
    close $results[$n];
    print "$n status $?\n";
}
