# The job script of docs/guides/use-rented-machines.md, under a Slurm with one node.
# shellcheck shell=bash source-path=SCRIPTDIR source=common.sh
source /kit/common.sh

mkdir -p /disk/slurm/{state,spool}
cat >/etc/slurm/slurm.conf <<'CONF'
ClusterName=lab
SlurmctldHost=lab
SlurmUser=root
StateSaveLocation=/disk/slurm/state
SlurmdSpoolDir=/disk/slurm/spool
MpiDefault=none
MailProg=/bin/true
ProctrackType=proctrack/cgroup
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU
SlurmdParameters=config_overrides
SchedulerParameters=sched_interval=2
NodeName=lab CPUs=8
PartitionName=all Nodes=lab Default=YES
CONF
echo CgroupPlugin=cgroup/v1 >/etc/slurm/cgroup.conf
install -d -o munge /run/munge
setpriv --reuid munge --regid munge --clear-groups munged
slurmctld -D >/disk/slurmctld.log 2>&1 &
slurmd -D >/disk/slurmd.log 2>&1 &
await_service srun --immediate=10 true

show_logs() { tail -n 15 /disk/*.log /home/you/slurm-*.out; }
submit() { "${as_you[@]}" sbatch --parsable "$@"; }
has_ended() { [ -z "$(squeue --noheader --states=PD,R,CG --jobs "$1")" ]; }

trainer
at A 'ringgossip token --names "spot-*" --reads models --ephemeral -o spot.token; ringgossip export vast -o onstart.sh'
cd /home/you
install -o you -m 600 /disk/A/{spot.token,onstart.sh} /kit/selfplay.py .
guide use-rented-machines '#SBATCH' >job.sh
sed 's/selfplay.py/& limited/' job.sh >limited.sh

claim "two jobs on one node get the model, and send games"
cancelled=$(submit job.sh)
limited=$(submit --time 4 limited.sh)
await at A 'ls games/*/selfplay.db games/*/limited.db'
for job in "$cancelled" "$limited"; do cmp {/disk/A,"/scratch/you/$job"}/checkpoints/policy.pth; done

claim "scancel hands over the last game"
scancel "$cancelled"
await has_ended "$cancelled"
await at A 'python /kit/selfplay.py --check selfplay'

claim "so does the signal before the time limit"
await has_ended "$limited"
await at A 'python /kit/selfplay.py --check limited'
