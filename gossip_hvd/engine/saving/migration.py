"""Turns a state that an earlier release has saved into one of today, when it is loaded.

No other file knows what older states held. A migrated job runs today's algorithms, so it need not
get the bits that its own release would have got.

| an older state has | it becomes |
|---|---|
| fewer entries | they get their defaults |
| an exchange in flight, in other chunks or segments | the same round, from the loaded weights |
| messages in 8 bits or less, in an older format | their values, which are sent in full |
| the momentum of ``quasi_global`` in the method's arrays | the optimizer's own momentum |
| version 1 of the sparse recipe | version 2, with the same unsent progress and no lead |
| ``split_allreduce`` | the quantized all-reduce, without the late part of the last gradient |
| other segments or addresses of the same parameters | today's layout; see below |

A delayed round sends what the weights are at the end of a step, and a state is saved between two
steps. So a round that is sent again from the loaded weights is the one that was in flight.

Beside that late part, one thing is not kept: if the order of the parameters has changed, or the
optimizer's copies have been added, the method's own arrays start again, with a warning. No rank has
their values whole.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

import numpy as np

from gossip_hvd import messages
from gossip_hvd.buffer.layout import Layout
from gossip_hvd.buffer.memory import Bytes
from gossip_hvd.engine.arithmetic.chunks import narrow_slots
from gossip_hvd.engine.engine import Engine
from gossip_hvd.engine.lr_correction.sample import SAMPLE
from gossip_hvd.engine.saving.checking import as_bytes, fingerprint, is_number, take
from gossip_hvd.methods.contract import Method
from gossip_hvd.methods.delegating import Delegating
from gossip_hvd.methods.drift_correction import AHEAD
from gossip_hvd.methods.quasi_global import START, TRACKED, QuasiGlobal
from gossip_hvd.methods.registry import SPLIT
from gossip_hvd.methods.rounded_allreduce import RoundedAllReduce
from gossip_hvd.methods.sparse import LEAD, Sparse

Plain = dict[str, Any]

NO_BYTES = np.empty(0, np.uint8)

SHORT_SAMPLE = SAMPLE.itemsize - 12
"""The bytes of a sample of ``lr_correction`` in release 0.9.0, without the last three fields."""

QUANTIZED = re.compile(
    r"(split|rounded|quantized)_allreduce|(Split|Rounded)AllReduce\([^()]*\)|['\"\\]"
)
"""In the text of a phase or a base: each way to write the quantized all-reduce, and quotes."""


def migrated(
    saved: Mapping[str, Any], engine: Engine, earlier_layouts: Sequence[Layout]
) -> tuple[Plain, dict[str, Bytes]]:
    """Return a saved state as this release would hold it; the result has yet to be checked.

    Args:
        saved: a state of any version that this release reads; it may be damaged.
        engine: the one that will continue from it.
        earlier_layouts: those in which earlier releases have saved the engine's parameters.

    Returns:
        The state, and by slot the values that replace the optimizer's loaded buffers.

    Raises:
        CheckpointError: if an entry that must be converted is damaged.
    """
    plain: Plain = _copied(saved)
    if saved["version"] < 3:
        _convert_entries(plain)
        _convert_exchange(plain)
        _convert_lr_correction(plain)
        _convert_sparse(plain, engine)
    _convert_split(plain, engine.method)
    for layout in earlier_layouts:
        if take(plain, "layout", str) == fingerprint(layout) != fingerprint(engine.layout):
            _convert_layout(plain, layout, engine)
    has_momentum = holds_momentum(saved) and take(saved, "begun", bool)
    return plain, _take_momentum(plain, engine.method) if has_momentum else {}


def migrated_arguments(saved: Mapping[str, Any]) -> Plain:
    """Return the arguments in a Keras model's file, without those of ``split_allreduce``."""
    plain = {name: _renamed(value) for name, value in saved.items()}
    method, is_delayed = saved.get("method"), saved.get("timing") in ("delayed", "awc")
    if method == SPLIT or (is_delayed and saved.get("recipe") == "accurate"):
        plain.setdefault("bits", 4)
    elif not isinstance(method, RoundedAllReduce):
        return plain
    gone = ("directions", "warm_up", "timing" if is_delayed else "")
    return {name: value for name, value in plain.items() if name not in gone}


def _renamed(argument: Any) -> Any:
    if isinstance(argument, dict):  # the phases of a schedule
        return {key: _renamed(one) for key, one in argument.items()}
    return RoundedAllReduce.name if argument == SPLIT else argument


def holds_momentum(saved: Mapping[str, Any]) -> bool:
    """Whether a state has a momentum of ``quasi_global`` that the optimizer's state lacks.

    That is so in the first release, whose states have no ``distances``, and in jobs that it began.
    """
    is_first = saved.get("version") == 1 and "distances" not in saved
    says_so = any(state.get("in_replicas") is True for state in _dictionaries(saved.get("state")))
    replicas = saved.get("replicas")
    return (is_first or says_so) and isinstance(replicas, Mapping) and START in replicas


def _convert_entries(plain: Plain) -> None:
    plain.setdefault("distances", NO_BYTES)
    plain.setdefault("deferred", None)
    if "cell" in plain:  # The job had smaller chunks, and so other rows.
        plain["distances"] = NO_BYTES
    if "auto" in plain:  # Only release 0.10.0 has used the second value; none has judged bits.
        plain["auto"] = [one for i, one in enumerate(take(plain, "auto", list)) if i != 1] + [
            "",
            "",
        ]
    for state in _dictionaries(plain.get("state")):
        state.pop("in_replicas", None)


def _convert_exchange(plain: Plain) -> None:
    entry = plain.get("in_flight")
    if not isinstance(entry, dict):
        return
    if plain["version"] == 1:  # It has the values chunk by chunk, and does not say which chunks.
        _send_loaded_weights(plain)
    elif narrow_slots(f"{entry.get('wire_dtype')}") and "row_format" not in entry:
        entry["written"] = NO_BYTES  # Up to release 0.7.0, rows ran across tensors.


def _send_loaded_weights(plain: Plain) -> None:
    """Let the exchange in flight, if there is one, send the loaded weights at full precision."""
    plain["distances"] = NO_BYTES
    if isinstance(entry := plain.get("in_flight"), dict):
        entry.update(values=None, cells=[], written=NO_BYTES)


def _convert_lr_correction(plain: Plain) -> None:
    """Release 0.9.0 has saved the factor without the averages from which it follows."""
    entry = plain.get("lr_correction")
    if not isinstance(entry, dict) or "averages" in entry:
        return
    factor: Any = entry.get("factor")
    if is_number(factor) and factor >= 1:
        entry["averages"] = [factor**-2] * 3 + [0.0, 0.0]
    if (sample := take(entry, "sample", np.ndarray)).shape == (SHORT_SAMPLE,):
        entry["sample"] = np.pad(sample, (0, SAMPLE.itemsize - SHORT_SAMPLE))


def _convert_sparse(plain: Plain, engine: Engine) -> None:
    """Version 1 of the rule has the same shared model and residual as version 2, and no lead."""
    method = engine.method
    if not (isinstance(method, Sparse) and take(plain, "method", str) == method.name):
        return
    options, state = take(plain, "options", dict), take(plain, "state", dict)
    if "version" not in state:  # Release 0.3.0 had fewer options, and SGD's gain as a number.
        options = plain["options"] = method.options() | options
        if method.gain is None and method.optimizer == "SGD" and _is_one(options["gain"]):
            options["gain"] = None
    if _is_one(options.get("version")):
        options["version"] = 2
    if _is_one(state.get("version", 1)):
        state["version"] = 2
        plain["replicas"] = {LEAD: np.zeros(engine.layout.nbytes, np.uint8)}
    plain["state"] = {"share": 1.0, "mean_share": 1.0} | state


def _convert_split(plain: Plain, method: Method) -> None:
    """The job's own bits hold: ``timing="auto"`` has saved 4 where the program gives none."""
    options, ours = take(plain, "options", dict), method.options()
    if take(plain, "method", str) == SPLIT:
        plain["method"] = name = RoundedAllReduce.name
        plain["options"] = ours if method.name == name else {"bits": options.get("bits")}
        plain.pop("chosen", None)  # The entries "split" and "edits" have no reader.
    for key in options.keys() & ours.keys():  # It may be a phase or a base.
        then, now = repr(options[key]), repr(ours[key])
        was_split = SPLIT in then or "SplitAllReduce" in then
        if was_split and QUANTIZED.sub("", then) == QUANTIZED.sub("", now):
            options[key] = ours[key]


def _take_momentum(plain: Plain, method: Method) -> dict[str, Bytes]:
    """Return the optimizer's buffers, if ``quasi_global`` has made the last step."""
    number = take(plain, "round", int) - 1
    if number < 0:
        return {}
    while isinstance(method, Delegating) and not isinstance(method, QuasiGlobal):
        method, number = method.delegate(number)
    if not isinstance(method, QuasiGlobal):
        return {}
    for slot in method.history if isinstance(plain.get("deferred"), dict) else ():
        plain["deferred"].pop(slot, None)
    return {slot: plain["replicas"].get(TRACKED[slot]) for slot in method.history}


def _convert_layout(plain: Plain, old: Layout, engine: Engine) -> None:
    """Earlier releases found other blocks in some models, and mixed no copies of an optimizer."""
    new = engine.layout
    plain["layout"] = fingerprint(new)
    for state in _dictionaries(plain.get("state")):
        if "segments" in state:
            state["segments"] = len(new.segments)
    _send_loaded_weights(plain)
    if [field.name for field in old.fields] != [field.name for field in new.fields]:
        _move_to_new_addresses(plain, old, engine)


def _move_to_new_addresses(plain: Plain, old: Layout, engine: Engine) -> None:
    new = engine.layout
    plain["replicas"] = _moved(take(plain, "replicas", dict), old, engine)
    deferred = plain.get("deferred")
    for slot in {*deferred} & {*engine.method.writes} if isinstance(deferred, dict) else ():
        plain["deferred"][slot] = _moved(take(plain["deferred"], slot, dict), old, engine, slot)
    if engine.method.arrays:  # They are divided by address, among ranks and often among nodes.
        plain["arrays"] = {name: np.zeros_like(a) for name, a in engine.ctx.values.arrays.items()}
        plain["begun"] = False
        messages.warn(
            "migrated layout",
            "an earlier release has laid out this model differently, so method "
            f"{engine.method.name!r} starts its arrays ({', '.join(plain['arrays'])}) again from "
            "the loaded weights. The weights and the optimizer's state are complete.",
        )
    if isinstance(rates := plain.get("rates"), list) and rates:
        by_name = dict(zip((field.name for field in old.fields), rates, strict=False))
        plain["rates"] = [by_name.get(field.name, rates[0]) for field in new.fields]
    for name in ("edits", "rms"):  # They are measured again.
        plain.pop(name, None)
    if isinstance(plain.get("in_flight"), dict):
        plain["in_flight"].pop(AHEAD, None)


def _moved(arrays: Plain, old: Layout, engine: Engine, slot: str = "") -> dict[str, Bytes]:
    """Whole arrays in the engine's layout; new fields get zeros, or the loaded values of a slot."""
    new = engine.layout
    starts = {field.name: start for field, start in zip(new.fields, new.offsets, strict=True)}
    found = {name: np.zeros(new.nbytes, np.uint8) for name in arrays}
    for name, moved in found.items():
        if slot:
            engine.memory.load([slot])
            engine.memory.read(slot, 0, new.nbytes, moved)
        values = as_bytes(arrays[name], old.nbytes, f"array {name!r}")
        for field, start in zip(old.fields, old.offsets, strict=True):
            moved[starts[field.name] :][: field.nbytes] = values[start:][: field.nbytes]
    return found


def _is_one(value: Any) -> bool:
    """Whether a value is the number 1; in a damaged state it may be an array."""
    return is_number(value) and value == 1


def _copied(value: Any) -> Any:
    """A copy of nested dictionaries and lists, with the same arrays in it."""
    if isinstance(value, Mapping):
        return {key: _copied(one) for key, one in value.items()}
    return [_copied(one) for one in value] if isinstance(value, list | tuple) else value


def _dictionaries(state: Any) -> Iterator[Plain]:
    """A method's saved state, and those of the methods inside it."""
    if isinstance(state, dict):
        yield state
        state = list(state.values())
    for inner in state if isinstance(state, list | tuple) else ():
        yield from _dictionaries(inner)
