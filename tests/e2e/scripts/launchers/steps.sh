cat >bin/srun <<END
#!/bin/sh
echo "\$*" >$PWD/arguments
env | grep -E '^(SLURM|SRUN)_' | cut -d = -f 1 | grep -v ^SLURM_JOB_ID | sort | xargs >$PWD/variables
case "\$*" in *--gres=gpu:3*" true") exit; esac
[ -e $PWD/granted ] && exec $there sh
END
cat >bin/scontrol <<'END'
#!/bin/sh
echo 'JobId=20 HetJobId=20
     Nodes=a[1-2] CPU_IDs=0-1 Mem=64 GRES=gpu:old:2(IDX:0,2),gpu:1080:1(IDX:3),gpumem(CNT:9)
     Nodes=a3 CPU_IDs=0 Mem=64 GRES=
   TresPerJob=gres/gpu:6
JobId=21 HetJobId=20
     Nodes=a2,b CPU_IDs=2-5 Mem=64 GRES=gpu:1(IDX:1)
   TresPerNode=gres/gpu:1'
END
chmod +x bin/*
requests() { refuses 'gave no shell' afield run --on $1 true; grep -e "--export=ALL $2 sh$" arguments; }

# A saved launcher takes the user's defaults, except for its streams and its shell's environment.
SLURM_EXPORT_ENV=NONE SRUN_EXPORT_ENV=NONE SLURM_ACCOUNT=lab SLURM_LABELIO=1 SRUN_OUTPUT=log refuses 'not added' afield node add queue --slurm
test "$(<variables)" = 'SLURM_ACCOUNT SLURM_UNBUFFEREDIO'
afield agent stop

export SLURMD_NODENAME=a1 SLURM_CONF=site.conf SLURM_HET_SIZE=2
export SLURM_JOB_ID{,_HET_GROUP_0}=20 SLURM_JOB_NODELIST{,_HET_GROUP_0}='a[1-3]' SLURM_JOB_CPUS_PER_NODE{,_HET_GROUP_0}='2(x2),1'
export SLURM_JOB_ID_HET_GROUP_1=21 SLURM_JOB_NODELIST_HET_GROUP_1=a2,b SLURM_JOB_CPUS_PER_NODE_HET_GROUP_1=1,4
export {SLURM,SRUN}_EXPORT_ENV=NONE SLURM_{GPUS,GPUS_PER_TASK,NTASKS_PER_GPU,LABELIO,MEM_PER_CPU_HET_GROUP_1}=1
requests a2 '--gpus=3 --het-group=0 --jobid=20 --nodelist=a2 --cpus-per-task=2'
requests a3 '--gres=none --het-group=0 --jobid=20 --nodelist=a3 --cpus-per-task=1'
requests b '--het-group=1 --jobid=20 --nodelist=b --cpus-per-task=4'
test "$(<variables)" = 'SLURM_CONF SLURM_HET_SIZE'

# With unequal shares, a trial step finds the option that works.
sed -i 's/GRES=$/GRES=gpu:1(IDX:0)/' bin/scontrol
afield agent stop
requests a2 '--gres=gpu:3 --het-group=0 --jobid=20 --nodelist=a2 --cpus-per-task=2'
requests a3 '--het-group=0 --jobid=20 --nodelist=a3 --cpus-per-task=1'

# The job itself keeps them all.
: >granted
says '^NONE$' afield run --stay --on b printenv SLURM_EXPORT_ENV
