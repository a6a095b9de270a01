"""Refuses a sampler that divides the data among all ranks if Accelerate divides its result again.

``accelerator.prepare`` wraps a loader's batch sampler so that each process keeps every n-th batch.
If the sampler yields only this process's share, the other batches are never trained on. Accelerate
has no hook for this, and a sampler has no reference to its wrapper, so the call stack is searched.
"""

from __future__ import annotations

import sys
import traceback

from gossip_hvd.errors import ConfigError


def refuse_second_division(sampler: str) -> None:
    """Call this when a sampler, which is named as given, begins to yield.

    Raises:
        ConfigError: if a loader that Accelerate has prepared for several processes is reading it.
    """
    accelerate = sys.modules.get("accelerate.data_loader")
    if accelerate is None:
        return
    for frame, _ in traceback.walk_stack(sys._getframe()):
        if frame.f_globals is not vars(accelerate):
            continue
        reader = frame.f_locals.get("self")
        if isinstance(reader, accelerate.BatchSamplerShard):
            processes = reader.num_processes
        elif isinstance(reader, accelerate.DataLoaderDispatcher):
            processes = reader.state.num_processes
        else:
            continue
        if processes > 1:
            raise ConfigError(
                f"the data would be divided twice, and only 1/{processes} of it be trained on: "
                f"{sampler} divides it among all processes, and accelerator.prepare divides each "
                "share again. Give the DataLoader sampler=MachineSampler(data) of "
                "gossip_hvd.torch.accelerate instead, or do not prepare this loader."
            )
