"""Which environment variables a started program gets."""

from __future__ import annotations

import re
from collections.abc import Mapping

MPIRUN = {
    "OMPI_ALLOW_RUN_AS_ROOT": "1",
    "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1",
    "OMPI_MCA_hwloc_base_binding_policy": "none",
    "OMPI_MCA_rmaps_base_oversubscribe": "1",
}
"""As under horovodrun: root may start ranks, each may use all cores, and no slots are counted."""

OF_ANOTHER_LAUNCHER = re.compile(
    r"PMI_.*|PMIX_(?!MCA_|INSTALL_).*|WORLD_SIZE|HOROVOD_(RANK|SIZE)|OMPI_MCA_orte_default_hostfile"
    r"|SLURM_(JOBID|NODELIST|STEP.*)"
)
"""With these, MPI would take the hosts, slots or ranks of a batch system or of a pod."""

OF_THIS_HOST = re.compile(
    r"BASH_FUNC_.*|OLDPWD|.*CUDA_VISIBLE_DEVICES|_HOROVOD_SECRET_KEY"
    r"|HOST|HOSTNAME|DISPLAY|SSH_.*|XDG_(RUNTIME_DIR|SESSION_.*)|KRB5CCNAME|SLURMD_NODENAME"
)
"""What horovodrun leaves behind, and what describes this login."""

OF_THIS_USER = ("HOME", "USER", "LOGNAME", "SHELL", "MAIL")


def for_one_machine(environ: Mapping[str, str]) -> dict[str, str]:
    """The variables of an MPI job whose ranks all run where it is started."""
    return MPIRUN | {k: v for k, v in environ.items() if not OF_ANOTHER_LAUNCHER.fullmatch(k)}


def for_another_host(environ: Mapping[str, str], another_user: bool) -> dict[str, str]:
    """The variables that travel through ssh."""
    return {
        name: value
        for name, value in for_one_machine(environ).items()
        if not (OF_THIS_HOST.fullmatch(name) or (another_user and name in OF_THIS_USER))
    }
