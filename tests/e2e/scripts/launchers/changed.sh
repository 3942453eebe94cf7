afield node add box ssh://box --options priority=normal
start_job afield run --stay --on box
says 'keep the old settings' afield node set box cpus=1
says '^box .* sh$' afield nodes --timeout 100; test $(grep -c ^box said) = 1

says 'keep the old settings' afield node set box --address ssh://alias
says '^box \(old address\) .* sh$' afield nodes --timeout 100
refuses 'jobs are running on node box' afield node remove --purge box
finish_job

says '^purged node box$' afield node remove --purge box
test -z "$(find n -type f)"
