launcher '[scheduling]' 'compute_at_home = false'
afield node set cluster memory=30M
afield run --on cluster -- perl -e '$large = "x" x 20e6; $large .= "y"; select undef, undef, undef, 0.02 until -e "end"' 2> notice &
job=$!
await grep 'frozen to disk.*compute_at_home' notice
is_on $job cluster
kill -KILL $job
