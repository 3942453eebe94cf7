launcher
mkfifo gate1 gate2
for id in 1 2; do
    SLURM_JOB_ID=$id afield run --stay --on cluster -- sh -c "touch began$id; read line < gate$id" &
    job[id]=$!
    await test -e began$id
done

# Both launchers lead to this machine and account.
[ "$(checked afield agent status | grep -c '^agent')" = 2 ]
[ "$(cut -d ' ' -f 2 account/afield/node-*/daemon | sort -u | wc -l)" = 2 ]
for id in '' 1 3; do
    export SLURM_JOB_ID=$id
    is_on ${job[1]} cluster
    is_on ${job[2]} cluster
    afield log | grep gate2
    afield explain ${job[2]}
done
unset SLURM_JOB_ID

# Locks still exclude the processes of other batch jobs.
SLURM_JOB_ID=1 afield lock name -- sh -c '! SLURM_JOB_ID=2 afield lock --no-wait name -- true'

SLURM_JOB_ID=1 afield agent stop --force
wait ${job[1]} && exit 1
echo > gate2
wait ${job[2]}

afield agent stop
[ -z "$(find "$AFIELD_RUNTIME_DIR" -name 'batch-*')" ]

# The next allocation removes the state of those that have ended.
for state in account/afield/node-*/daemon; do flock "$state" true; done
afield run --stay --on cluster -- true
[ "$(ls account/afield/node-*/daemon | wc -l)" = 1 ]
