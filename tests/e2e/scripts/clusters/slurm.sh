mkdir bin
printf '%s\n' '#!/bin/sh' "echo \"\$*\" >> $W/requests" "XDG_CACHE_HOME=$W/account exec sh" > bin/srun
chmod +x bin/srun
PATH=$W/bin:$PATH
: > config.toml

afield node add cluster --slurm --count 2 -- --partition=short -c 4
grep -e '--unbuffered .*--signal=USR1@.* --partition=short -c 4 sh$' requests
grep priority=normal config.toml
afield agent stop

# A batch script runs on the first machine. The saved launcher is not used there.
: > requests
export SLURM_JOB_ID=7 SLURM_JOB_NODELIST='c[08-09],big' SLURM_JOB_CPUS_PER_NODE='4(x2),16' SLURMD_NODENAME=c08
afield run --spread -- sh -c 'until [ $(afield agent status | grep -cE "^node (c09|big):") = 2 ]; do sleep 0.1; done'
requested 2
grep -e '--overlap .*--jobid=7 --nodelist=c09 --cpus-per-task=4 sh$' requests
grep -e '--nodelist=big --cpus-per-task=16 sh$' requests
afield run --stay --on big -- true
