"""What differs between Open MPI 4.1, Open MPI 5 and MPICH.

All three understand ``mpirun -np 8 --host a:4,b:4 --bind-to none``, and each ignores the variables
of the others. So we set those of all three, and need not ask which one is installed.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping, Sequence

SUPPORTED = re.compile(r"Open MPI v(4\.1|5)\.|MPICH Version")
"""How ``MPI_Get_library_version`` begins."""

SONAMES = ("libmpi.so.40", "libmpi.so.12", "libmpich.so.12")
"""The library of Open MPI, of MPICH, and of Debian's MPICH."""

LIBRARY = re.compile(r"libmpi(ch|_cray|_gnu|_gnu_\d+)?\.so")
"""How the file name of any MPI's library begins."""

RANK = ("OMPI_COMM_WORLD_RANK", "PMI_RANK", "PMIX_RANK")
LOCAL_RANK = ("OMPI_COMM_WORLD_LOCAL_RANK", "MPI_LOCALRANKID", "SLURM_LOCALID")

OF_MPIRUN = ("OMPI_COMM_WORLD_SIZE", "MPI_LOCALNRANKS")
"""One of these is set in every rank of an mpirun, and in no shell of a pod or a batch system."""

LAUNCHER_PROCESSES = ("mpirun", "mpiexec", "orte", "prte", "hydra_pmi_proxy", "slurmstepd")
"""How the name of a process begins that starts ranks on its host."""

MPIRUN = {
    "OMPI_ALLOW_RUN_AS_ROOT": "1",
    "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1",
    # Open MPI 4.1
    "OMPI_MCA_hwloc_base_binding_policy": "none",
    "OMPI_MCA_rmaps_base_oversubscribe": "1",
    # Open MPI 5
    "PRTE_MCA_hwloc_default_binding_policy": "none",
    "PRTE_MCA_rmaps_default_mapping_policy": ":oversubscribe",
}
"""As under horovodrun: root may start ranks, each may use all cores, and no slots are counted.

MPICH does all this by default.
"""

MPICH_YIELDS = {"MPIR_CVAR_ENABLE_HEAVY_YIELD": "1"}
"""Open MPI's ``mpi_yield_when_idle``: otherwise a waiting rank spins for its whole time slice."""

OF_AN_ALLOCATION = (
    r"OMPI_MCA_orte_default_hostfile|PRTE_MCA_prte_default_hostfile|PBS_ENVIRONMENT"
    r"|SLURM_(JOBID|NODELIST|STEP.*)|HYDRA_(HOST_FILE|RMK|BOOTSTRAP.*|LAUNCHER.*)"
)
"""Variables from which an mpirun takes the hosts and slots of a batch system or of a pod."""

HOROVODRUN_BINDING = "--binding-args=--bind-to none --map-by slot"
"""horovodrun's default with two dashes: Open MPI 5 fails with one. Ignored under MPICH."""


def local_mpirun(environ: Mapping[str, str]) -> dict[str, str]:
    """Default variables of an mpirun whose ranks stay on its host, given those of the user."""
    binding = environ.get("OMPI_MCA_hwloc_base_binding_policy", "none")
    return {**MPIRUN, "PRTE_MCA_hwloc_default_binding_policy": binding, "HYDRA_RMK": "user"}


def across_hosts(passed: Mapping[str, str], ssh: Sequence[str]) -> dict[str, str]:
    """Variables of an mpirun that starts ranks on other hosts too.

    Args:
        passed: variables of this mpirun that all ranks are to get; MPICH passes on all.
        ssh: options of ssh.
    """
    names = [name for name in passed if name.isidentifier() and not name.startswith("OMPI_MCA_")]
    listed = filter(None, [*names, passed.get("OMPI_MCA_mca_base_env_list")])
    options = ("OMPI_MCA_plm_rsh_args", "PRTE_MCA_plm_ssh_args", "HYDRA_LAUNCHER_EXTRA_ARGS")
    return {
        "OMPI_MCA_mca_base_env_list": ";".join(listed),
        "OMPI_MCA_orte_keep_fqdn_hostnames": "1",
        "PRTE_MCA_prte_keep_fqdn_hostnames": "1",
        **{name: " ".join([*passed.get(name, "").split(), *ssh]) for name in options},
    }


def launcher_rank(names: tuple[str, ...] = RANK) -> int | None:
    """This process's rank according to its launcher, before MPI has started; None without one."""
    values = (os.environ.get(name, "") for name in names)
    return next((int(value) for value in values if value.isdecimal()), None)


def library_name(version: str) -> str:
    """Name and version of an MPI, from the long text of ``MPI_Get_library_version``."""
    return " ".join(re.split(r"[,\n\0]", version)[0].split())


def horovodrun_hint(library: str) -> str:
    """What a user must add to horovodrun with this MPI; empty if nothing."""
    option, _, value = HOROVODRUN_BINDING.partition("=")
    return f'{option}="{value}"' * library.startswith("Open MPI v5")
