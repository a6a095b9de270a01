"""Tells by their first rows whether the machines' streams are one, or each machine's own."""

from __future__ import annotations

from torch.utils.data import IterableDataset

from gossip_hvd.anywhere.data.row_sample import Reading, hash_stream
from gossip_hvd.errors import ConfigError
from gossip_hvd.job import session
from gossip_hvd.settings import setting


def are_streams_equal(reading: Reading, what_to_type: str) -> bool | None:
    """Compare the streams of the machines' first ranks; all ranks must call.

    Args:
        reading: this rank's training data.
        what_to_type: a sentence that says how the user can give the answer.

    Returns:
        None if the data are no stream, or are not compared.

    Raises:
        ConfigError: on all ranks, if a stream cannot be compared, or only some streams are equal.
    """
    current = session.current()
    if not isinstance(reading.dataset, IterableDataset) or setting("CHECKS") != "on":
        return None
    is_first = current.world.rank == current.node_ranks[0]
    mine = [hash_stream(reading)] if is_first and setting("MACHINES") > 1 else []
    every = current.collectives.gather_for_job("the first rows of a stream", mine)
    hashes = [one for of_rank in every for one in of_rank]
    if None in hashes:
        raise ConfigError(
            "the training data are a stream that does not begin with the same rows when it is read "
            f"again, so the machines cannot find out whether they have the same. {what_to_type}"
        )
    if 1 < len({*hashes}) < len(hashes):
        raise ConfigError(
            f"some machines have the same stream of training data, and others not. {what_to_type}"
        )
    return len({*hashes}) == 1 if hashes else None
