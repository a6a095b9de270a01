"""Who takes part in the headline, with which settings, and against whom."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any

from benchmarks.headline.tasks import FINE_TUNING, FROM_SCRATCH, SHORT

SEEDS, TUNING_SEED = (1, 2, 3), 0

ALONE, RUN = "alone", "run"
"""One machine, and ``gossip_hvd run --same-batch``."""

DDP, DILOCO, AVERAGE, APART = "ddp", "diloco", "average", "apart"
"""The other ways to train, which are in ``baselines.py``."""


@dataclass(frozen=True)
class Setting:
    """All that decides a run, apart from its seed.

    Attributes:
        task: a key of ``TASKS``.
        steps: of the optimizer.
        batch: the rows of a pass in the program's configuration. Each host of a rival has so many.
        accumulation: the passes of a step. Hosts that train ``APART`` divide them by their speeds.
        rate: the peak learning rate.
        lora: whether only an adapter is trained.
        way: how the hosts train together.
        options: of the way's function in ``baselines.py``.
        slowness: for each host, how many times as long it needs for any computation.
        limited: whether the link is the task's, and not an unlimited one.
    """

    task: str
    steps: int
    batch: int
    accumulation: int
    rate: float
    lora: bool = False
    way: str = ALONE
    options: Mapping[str, Any] = field(default_factory=dict)
    slowness: tuple[int, ...] = (1,)
    limited: bool = True

    def on_two_hosts(self, way: str, **changes: Any) -> Setting:
        """Return this setting for two hosts, which are equally fast unless ``changes`` say so."""
        return replace(self, **{"way": way, "slowness": (1, 1), **changes})

    def passes_of(self, host: int) -> int:
        """Return the accumulation in a host's configuration."""
        if self.way != APART:
            return self.accumulation
        speeds = [1 / slowness for slowness in self.slowness]
        return round(self.accumulation * speeds[host] / sum(speeds))


@dataclass(frozen=True)
class Entrant:
    """A row of the results.

    Attributes:
        setting: of its runs.
        against: the entrant on one machine with which each of its runs forms a pair; empty if it
            runs on one machine itself.
        seeds: of its runs.
    """

    setting: Setting
    against: str = ""
    seeds: tuple[int, ...] = SEEDS


_ALL_WEIGHTS = Setting(FINE_TUNING, steps=100, batch=4, accumulation=4, rate=1e-4)
_LORA = replace(_ALL_WEIGHTS, rate=1e-3, lora=True)
_ALL_TUNED = replace(_ALL_WEIGHTS, steps=150, batch=4, accumulation=1, rate=2.5e-4)
_LORA_TUNED = replace(_LORA, steps=80, batch=4, accumulation=1, rate=6e-3)
_LLAMA = Setting(FROM_SCRATCH, steps=1100, batch=8, accumulation=1, rate=5e-4)
_LLAMA_TUNED = replace(_LLAMA, steps=4000, batch=2, rate=3e-4)
_DILOCO = {"period": 40, "outer_momentum": 0.9, "outer_rate": 0.7, "delay": 15, "local_part": 0.5}
_DILOCO_GENTLE = _DILOCO | {"outer_momentum": 0.5, "outer_rate": 1.0}

RIVAL_STEPS = 1300
"""With so many steps of our batch, exact gradients should end at our loss, by the trials."""

ALL_ALONE, ALL_OURS = "all weights, one machine", "all weights, two hosts"
LORA_ALONE, LORA_OURS = "LoRA, one machine", "LoRA, two hosts"
LORA_UNEQUAL = "LoRA, two hosts, one at ⅓ speed"
LLAMA_ALONE, LLAMA_OURS = "Llama, one machine", "Llama, two hosts"
ALL_TUNED, LORA_TUNED = "all weights, one tuned machine", "LoRA, one tuned machine"
ALL_APART = "all weights, two hosts that exchange nothing"
UNEQUAL_APART = "LoRA, two hosts that exchange nothing, one at ⅓ speed"
UNLIMITED, LIMITED = "Llama, DDP on an unlimited link", "Llama, DDP on this link"


def _rival(way: str, steps: int = RIVAL_STEPS, **changes: Any) -> Entrant:
    """Return an entrant whose hosts have half of our batch each, with one seed."""
    setting = _LLAMA.on_two_hosts(way, steps=steps, batch=_LLAMA.batch // 2, **changes)
    return Entrant(setting, LLAMA_ALONE, SEEDS[:1])


def _shortened(entrants: Mapping[str, Entrant]) -> dict[str, Entrant]:
    """Return the same entrants with 40 steps, under names that say so."""
    return {
        f"{name}, 40 steps": Entrant(
            replace(entrant.setting, task=SHORT, steps=40),
            against=entrant.against and f"{entrant.against}, 40 steps",
        )
        for name, entrant in entrants.items()
    }


_FINE_TUNING = {
    ALL_ALONE: Entrant(_ALL_WEIGHTS),
    ALL_OURS: Entrant(_ALL_WEIGHTS.on_two_hosts(RUN), ALL_ALONE),
    LORA_ALONE: Entrant(_LORA),
    LORA_OURS: Entrant(_LORA.on_two_hosts(RUN), LORA_ALONE),
    LORA_UNEQUAL: Entrant(_LORA.on_two_hosts(RUN, slowness=(1, 3)), LORA_ALONE),
}
_CONTROLS = {
    ALL_APART: Entrant(_ALL_WEIGHTS.on_two_hosts(APART), ALL_ALONE),
    UNEQUAL_APART: Entrant(_LORA.on_two_hosts(APART, slowness=(1, 3)), LORA_ALONE),
}

ENTRANTS = {
    **_FINE_TUNING,
    ALL_TUNED: Entrant(_ALL_TUNED),
    LORA_TUNED: Entrant(_LORA_TUNED),
    **_shortened(_FINE_TUNING | _CONTROLS),
    LLAMA_ALONE: Entrant(_LLAMA_TUNED),
    LLAMA_OURS: Entrant(_LLAMA.on_two_hosts(RUN), LLAMA_ALONE),
    UNLIMITED: _rival(DDP, limited=False),
    LIMITED: _rival(DDP, steps=20, options={"hook": "fp16"}),
    "Llama, Streaming DiLoCo, outer momentum 0.9": _rival(DILOCO, options=_DILOCO),
    "Llama, Streaming DiLoCo, outer momentum 0.5": _rival(DILOCO, options=_DILOCO_GENTLE),
    "Llama, one average at the end": _rival(AVERAGE),
}


def partners_of(name: str) -> list[str]:
    """Return the entrants whose runs form pairs with those of this entrant on one machine."""
    return [other for other, entrant in ENTRANTS.items() if entrant.against == name]
