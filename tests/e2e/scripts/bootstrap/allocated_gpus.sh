# Memory devices stand in for four GPUs. The launcher allocates those in the file `allocation`, if it exists.
set -eux
mkdir cdi
printf 'cdiVersion: 0.5.0\nkind: nvidia.com/gpu\ndevices:\n' > cdi/gpus.yaml
for index in 0 1 2 3; do
    echo "- {name: '$index', containerEdits: {deviceNodes: [{path: /dev/gpu$index, hostPath: /dev/zero}]}}"
done >> cdi/gpus.yaml
cat > launch <<END
[ ! -e $PWD/allocation ] || export CUDA_VISIBLE_DEVICES=\$(cat $PWD/allocation)
XDG_CACHE_HOME=$PWD/cache AFIELD_CDI_DIRS=$PWD/cdi exec sh
END
printf '[node.cluster]\ncommand = ["sh", "%s"]\noptions = "priority=normal"\n' "$PWD/launch" > config.toml
export AFIELD_CONFIG=$PWD/config.toml
job() { afield run --on cluster --gpus all sh -c "echo /dev/gpu? \${CUDA_VISIBLE_DEVICES-unset}; $1"; }

# The first job keeps its daemon running while the second gets another allocation on the same machine.
mkfifo first gate
job 'read line < gate' > first &
read -r gpus < first
[ "$gpus" = '/dev/gpu0 /dev/gpu1 /dev/gpu2 /dev/gpu3 unset' ]
echo 3,2 > allocation
[ "$(job :)" = '/dev/gpu2 /dev/gpu3 unset' ]
[ "$(CUDA_VISIBLE_DEVICES=1 job :)" = '/dev/gpu3 0' ]
echo > gate
wait $!

afield doctor cluster > report
grep 'without .*gpu=0: .*CUDA_VISIBLE_DEVICES=3,2' report
grep 'ok  *test job' report
