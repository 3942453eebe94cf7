# The first machine that this launcher provides is a RISC-V one.
mkdir foreign
printf '#!/bin/sh\n[ $1 = -m ] && echo riscv64 || echo Linux\n' >foreign/uname
cat >bin/srun <<END
#!/bin/sh
[ \$AFIELD_INSTANCE = 1 ] && exec env PATH=$PWD/foreign:\$PATH XDG_CACHE_HOME=$PWD/foreign sh
exec $there sh
END
chmod +x foreign/uname bin/srun

refuses 'its machine is Linux riscv64' afield node add queue --slurm

# A spread job names it, and takes the pool's next machine.
printf '%s\n' '[node.pool]' 'command = ["srun"]' 'count = 2' 'options = "priority=normal,cpus=1"' >"$config"
afield run --spread -- bash -c '
    for i in $(seq $(($1 + 2))); do sh -c "until [ -e enough ]; do :; done" & done
    wait' - "$(nproc)" 2>errors &
job=$!
await grep -q 'its machine is Linux riscv64' errors
await says '^node pool' afield agent status
: >enough
wait $job

# Nothing has been copied there.
test "$(ls foreign)" = uname
