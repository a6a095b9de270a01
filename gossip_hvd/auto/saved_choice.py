"""Reads from a saved state what a job's ``"auto"`` options had chosen, and what it had found."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from gossip_hvd.auto.candidates import ALL_REDUCES, LOSSY, ExchangeConfig
from gossip_hvd.auto.choices import ONE_SEGMENT
from gossip_hvd.auto.evidence import NOTHING_KNOWN, Evidence
from gossip_hvd.compression.modulo import WIDTHS
from gossip_hvd.engine.saving.checking import take
from gossip_hvd.errors import CheckpointError
from gossip_hvd.methods.plan import of_method
from gossip_hvd.methods.recipes import AUTO


def stored_evidence(evidence: Evidence, *, gossips: bool) -> list[Any]:
    """Return the entry ``auto`` of a saved state; another job may have another host library."""
    names = evidence.ruled_out & LOSSY, LOSSY - evidence.unproven
    flags = gossips, evidence.is_shuffled, evidence.forbids_gossip
    return [*flags, *(" ".join(sorted(some)) for some in names)]


def evidence_in(stored: Sequence[Any]) -> Evidence:
    """Undo ``stored_evidence``."""
    _, is_shuffled, forbids_gossip, ruled_out, fitting = stored
    unproven = LOSSY.difference(fitting.split())
    return Evidence(is_shuffled, forbids_gossip, LOSSY.intersection(ruled_out.split()), unproven)


def stored_in(plain: Mapping[str, Any], gossip: str) -> list[Any]:
    """Return that entry, also of a state that a named method has saved.

    Args:
        plain: the saved state.
        gossip: the name of the method with which ``method="auto"`` gossips.

    Raises:
        CheckpointError: if it is damaged.
    """
    if "auto" not in plain:
        return stored_evidence(NOTHING_KNOWN, gossips=plain.get("method") == gossip)
    stored: list[Any] = take(plain, "auto", list)
    if [type(value) for value in stored] != [bool, bool, bool, str, str]:
        raise CheckpointError("the saved choice of method='auto' is damaged.")
    return stored


def saved_choice(
    plain: Mapping[str, Any], asked: ExchangeConfig, configs: Sequence[ExchangeConfig]
) -> ExchangeConfig | None:
    """Return the choice in a saved state; None if it has none that this job may use.

    The saved width, or one peer, need not be a candidate of this job.

    Args:
        plain: the saved state.
        asked: the job's options, of which some are ``"auto"``.
        configs: its candidates.

    Raises:
        CheckpointError: if it is damaged.
    """
    if asked.method:
        saved_method = plain.get("method"), plain.get("options")
        for config in (*configs, *(configs[0]._replace(method=name) for name in ALL_REDUCES)):
            if (method := config.all_reduce) and saved_method == (method.name, method.options()):
                return None if config == configs[0] and not plain.get("chosen") else config
    saved = plain.get("chosen") or plain.get("in_flight")
    if saved is None:
        return None
    if not isinstance(saved, Mapping):
        raise CheckpointError("the saved choice of timing and wire_dtype is damaged.")
    timings = {of_method(one.timing): one.timing for one in configs}
    timing, wire = timings.get(of_method(str(saved.get("timing")))), saved.get("wire_dtype")
    wires = [None, *WIDTHS] if asked.wire_dtype == AUTO else [asked.wire_dtype]
    if timing is None or wire not in wires:
        return None
    has_one_peer = asked.segments == AUTO and saved.get("segments") == ONE_SEGMENT
    found = ExchangeConfig(timing, wire, ONE_SEGMENT if has_one_peer else None)
    return found if plain.get("chosen") or found != configs[0] else None
