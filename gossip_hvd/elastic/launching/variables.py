"""Which environment variables a started program gets."""

from __future__ import annotations

import re
from collections.abc import Mapping

from gossip_hvd.transport.implementations import MPIRUN as MPIRUN
from gossip_hvd.transport.implementations import OF_AN_ALLOCATION, local_mpirun

OF_ANOTHER_LAUNCHER = re.compile(
    r"PMI_.*|PMIX_(?!MCA_|INSTALL_).*|MPI_LOCAL(NRANKS|RANKID)|WORLD_SIZE|HOROVOD_(RANK|SIZE)|"
    + OF_AN_ALLOCATION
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
    kept = {k: v for k, v in environ.items() if not OF_ANOTHER_LAUNCHER.fullmatch(k)}
    return local_mpirun(environ) | kept


def for_another_host(environ: Mapping[str, str], another_user: bool) -> dict[str, str]:
    """The variables that travel through ssh."""
    return {
        name: value
        for name, value in for_one_machine(environ).items()
        if not (OF_THIS_HOST.fullmatch(name) or (another_user and name in OF_THIS_USER))
    }
