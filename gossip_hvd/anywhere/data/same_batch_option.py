"""Whether the user wants ``same_batch``, and whether the job was started so that it can work."""

from __future__ import annotations

from gossip_hvd.anywhere.rendezvous.run_folder import current_task
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session
from gossip_hvd.job.batches.step_division import NAME


def wants_same_batch(option: bool | None) -> bool:
    """Return a script's option ``same_batch``; if it gives none, that of ``run``."""
    if option is not None:
        return bool(option)
    return bool(current_task().get("options", {}).get("same_batch"))


def require_own_launch(ranks: int) -> None:
    """Raise ConfigError unless a trainer with so many ranks makes the batches of one machine."""
    current = session.current()
    is_own = current.own_job is not None or len(current.cluster.nodes) == 1
    if not is_own or ranks != len(current.node_ranks):
        raise ConfigError(
            f"{NAME} needs a trainer that counts the ranks of one machine, but this one counts "
            f"{ranks}, and the job's nodes have {[*current.cluster.node_sizes]}. Start the command "
            "for one machine on each of them, by gossip_hvd run or with GOSSIP_HVD_MEET."
        )
