mkdir -p d/sub; cp "$(command -v perl)" d/tool; echo > d/file; echo > d/other; ln d/other d/link
cat > guest.pl << 'END'
$| = 1;
my @files = map { open my $file, '<', "d/$_" or die; $file } qw(file other sub);
while (<STDIN>) {
    eval;
    my @names = map { my $base = $_; map { readlink "/proc/$base/$_" } 'exe', map { 'fd/' . fileno $_ } @files } 'self', 'thread-self', $$;
    open my $maps, '<', '/proc/self/maps' or die;
    push @names, (grep /tool/, <$maps>)[0] if $ENV{SHOWS_MAPS};
    close $maps;
    print join(', ', map { m{/(d/.*)} } @names), "\n";
}
END
coproc { exec $AF d/tool guest.pl; }
pid=$COPROC_PID
# Has the guest evaluate its argument and show its names.
ask() { echo "$1" >&${COPROC[1]}; read -r names <&${COPROC[0]}; echo "$names"; }

ask
for change in 'touch d' 'chmod 700 d' 'touch . d d/sub'; do
    $change; ask
    ask 'open my $file, "<", $_ for <d/*>'
done
ask 'chmod 0755, "d"'
chmod 0 d; ask 'stat "d/file"'
chmod 755 d; ask

# Real removals still show, also if the file has another name.
rm d/other; ask
mv d/link d/file; ask

ask 'splice @files, 0, 2; stat for <d/*>'
touch d; ask
[[ $AF != *' run'* ]] || "${AF%% run*}" move $pid home > /dev/null
ask
echo exit >&${COPROC[1]}; wait $pid; rm d/tool
