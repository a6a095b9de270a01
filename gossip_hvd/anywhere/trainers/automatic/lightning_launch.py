"""Fits the way in which a Lightning ``Trainer`` starts its processes to ``run``.

This must happen while the trainer is made, since no hook of a callback precedes the launch.
"""

from __future__ import annotations

import os
import sys
import traceback
from functools import partial
from typing import Any

from torch.multiprocessing.spawn import ProcessExitedException

from gossip_hvd import messages
from gossip_hvd.anywhere.rendezvous.run_folder import REFUSED, current_run
from gossip_hvd.anywhere.trainers.automatic.beginning import is_stopped
from gossip_hvd.anywhere.trainers.automatic.training import is_first_local_rank
from gossip_hvd.anywhere.trainers.lightning.patches import class_names
from gossip_hvd.job.environment import slurm_tasks_meet


def prepare_launch() -> None:
    """Adapt the trainer that is asking for its callbacks; Lightning does not say which it is."""
    owners = (frame.f_locals.get("self") for frame, _ in traceback.walk_stack(sys._getframe()))
    connector: Any = next((one for one in owners if "_CallbackConnector" in class_names(one)), None)
    if connector is None:
        return
    strategy = connector.trainer.strategy
    environment = getattr(strategy, "cluster_environment", None)
    if slurm_tasks_meet() and "SLURMEnvironment" in class_names(environment):
        _start_ranks_locally(strategy)
    if _lacks_other_nodes(strategy):
        _use_one_node(strategy)
    if spawns(strategy):
        strategy.launcher.launch = partial(_launch, strategy.launcher)


def spawns(strategy: Any) -> bool:
    """Return whether ``fit`` runs in new processes while the program waits, as under ddp_spawn."""
    return "_MultiProcessingLauncher" in class_names(strategy.launcher)


def _start_ranks_locally(strategy: Any) -> None:
    """Keep the strategy from taking srun's tasks for its ranks; the trainer still requeues."""
    classes = type(strategy.cluster_environment).__mro__
    module = next(one.__module__ for one in classes if one.__name__ == "SLURMEnvironment")
    environments = sys.modules[module.rpartition(".")[0]]  # Lightning has two package names.
    strategy.cluster_environment = environments.LightningEnvironment()
    strategy.set_world_ranks()
    strategy._configure_launcher()


def _lacks_other_nodes(strategy: Any) -> bool:
    """Return whether the strategy would wait for nodes of which its environment knows nothing."""
    if getattr(strategy, "num_nodes", 1) == 1:
        return False
    if os.environ.get("WORLD_SIZE") == f"{strategy.num_processes}":  # A launcher has started them.
        return True
    is_default = type(strategy.cluster_environment).__name__ == "LightningEnvironment"
    return is_default and not os.environ.keys() & {"NODE_RANK", "GROUP_RANK"}


def _use_one_node(strategy: Any) -> None:
    if is_first_local_rank():
        messages.show(
            f"Trainer(num_nodes={strategy.num_nodes}) is taken as num_nodes=1: Lightning starts "
            "the processes of this machine, and run connects the machines."
        )
    strategy.num_nodes = 1
    strategy.set_world_ranks()
    strategy._configure_launcher()


def _launch(launcher: Any, *arguments: Any, **options: Any) -> Any:
    """End the program without a traceback if ``run`` has ended the spawned processes."""
    try:
        return type(launcher).launch(launcher, *arguments, **options)
    except ProcessExitedException:
        folder = current_run()
        if folder and folder.read(REFUSED):
            raise SystemExit(2) from None
        if is_stopped():
            raise SystemExit(0) from None
        raise
