#!/bin/bash
# From an activated environment, in a folder that all machines see:
#     sbatch examples/clusters/slurm.sh examples/torch_digits.py
# Options of sbatch beat the lines below: sbatch --nodes=8 --ntasks-per-node=4 --gpus-per-node=4 …
#SBATCH --job-name=gossip
#SBATCH --nodes=2
#SBATCH --ntasks-per-node=2
#SBATCH --time=01:00:00

export OMP_NUM_THREADS=${SLURM_CPUS_PER_TASK:-1}
export GOSSIP_HVD_RECORD_DIR=records-$SLURM_JOB_ID   # written if the job fails

# Hosts and ranks are Slurm's. The settings are those of horovodrun; MPICH ignores the variables.
export OMPI_MCA_pml=ob1 OMPI_MCA_btl=^openib

# At scancel and at the time limit, Slurm sends SIGTERM to every process, and the ranks need time to
# save. The mpirun of Open MPI 5 would kill them at once, and that of 4.1 after this many seconds.
export OMPI_MCA_odls_base_sigkill_timeout=${OMPI_MCA_odls_base_sigkill_timeout:-30}
if [[ $(mpirun --version) == *"(Open MPI) 5."* && $(srun --mpi=list 2>&1) == *pmix* ]]; then
    exec srun --mpi=pmix --cpus-per-task="$OMP_NUM_THREADS" --cpu-bind=none python "$@"
fi
exec mpirun --bind-to none --map-by slot python "$@"
