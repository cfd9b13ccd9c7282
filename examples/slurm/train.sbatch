#!/bin/bash
#SBATCH --job-name=digits
#SBATCH --nodes=3
#SBATCH --ntasks-per-node=1
#SBATCH --cpus-per-task=4
#SBATCH --time=01:00:00
#SBATCH --output=digits-%j.log
# Training continues if a node fails.
#SBATCH --no-kill
# A minute before the time limit, Slurm sends USR1 to this script.
#SBATCH --signal=B:USR1@60
#SBATCH --requeue
#SBATCH --open-mode=append
set -euo pipefail
# Gives a set of strings the same order on all workers.
export PYTHONHASHSEED=0

# A job that names the backups of an earlier job continues that job's run.
run=$SLURM_JOB_ID
[[ $* =~ --backup_dir=digits-([0-9]+)-backup ]] && run=${BASH_REMATCH[1]}
export TF_SYNCDIST_RUN_ID=${TF_SYNCDIST_RUN_ID:-$run}

# One certificate for this job's nodes. Only you can read its key.
export TF_SYNCDIST_TLS_CERT=$PWD/digits-$SLURM_JOB_ID.pem TF_SYNCDIST_TLS_KEY=$PWD/digits-$SLURM_JOB_ID.key
export TF_SYNCDIST_TLS_CA=$TF_SYNCDIST_TLS_CERT
trap 'rm -f "$TF_SYNCDIST_TLS_CERT" "$TF_SYNCDIST_TLS_KEY" "digits-$SLURM_JOB_ID.port"' EXIT
names=$(scontrol show hostnames | sed 's/^/DNS:/' | paste -sd,)
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 30 -subj "/CN=$SLURM_JOB_ID" \
  -addext "subjectAltName=$names" -keyout "$TF_SYNCDIST_TLS_KEY" -out "$TF_SYNCDIST_TLS_CERT"

# Ports that no other job uses on these nodes. join.sbatch reads the file.
rm -f "digits-$SLURM_JOB_ID.port"
TF_SYNCDIST_SLURM_PORT=$(.venv/bin/python -m tf_syncdist.cluster.slurm.reserve_ports)
export TF_SYNCDIST_SLURM_PORT
echo "$TF_SYNCDIST_SLURM_PORT" >"digits-$SLURM_JOB_ID.port"

# In a job array, the ID of one task also names the whole array.
this_job=$SLURM_JOB_ID
[[ ${SLURM_ARRAY_JOB_ID:-} ]] && this_job=${SLURM_ARRAY_JOB_ID}_$SLURM_ARRAY_TASK_ID

# On USR1, the workers save a checkpoint and exit.
is_preempted=false
trap 'is_preempted=true; scancel --signal=TERM "$this_job"' USR1

# A failed worker is restarted up to twice, and restores its state from a peer.
# Status 143 is no failure: SIGTERM can end the worker before it reaches this shell.
# Status 70 reports the failure of another worker.
# Each worker appends to the log itself, because the output of srun ends if this node fails.
srun --no-kill --kill-on-bad-exit=0 --cpus-per-task="$SLURM_CPUS_PER_TASK" \
  bash -c 'exec >>"digits-$SLURM_JOB_ID.log" 2>&1
    trap "exit 143" TERM
    for restarts in 0 1 2; do
      TF_SYNCDIST_RESTARTS=$restarts TF_SYNCDIST_RESTARTS_LEFT=$((2 - restarts)) "$@" && exit
      status=$?
      ((status == 143 || status == 70)) && exit $status
    done
    exit 1' worker \
  .venv/bin/python examples/train_mnist.py --backup_dir="digits-$SLURM_JOB_ID-backup" "$@" &
status=0
wait $! || status=$?
# The signal has interrupted the first wait. The next run resumes, unless training has just ended.
if $is_preempted; then
  status=0
  wait $! || scontrol requeue "$this_job"
fi
exit "$status"
