"""Watches an unchanged program from inside; it is active if ``PROBE_FOLDER`` is set.

For each training batch, a line with the process and the tokens of each row is added to the file
``rows`` in that folder. If the file ``pause`` there holds a batch number and seconds, each batch
from that number on waits so long first. ``PROBE_HIDDEN`` names packages that the program is not to
import, which saves time where they happen to be installed.
"""

import json
import os
import sys
import time
from pathlib import Path

FOLDER = os.environ.get("PROBE_FOLDER")

VOCABULARY = 10_000
"""A table with more rows is that of the tokens, and not that of the positions."""


def pause_before(batch):
    began = time.monotonic()
    while True:
        try:
            first, seconds = json.loads(Path(FOLDER, "pause").read_text())
        except (OSError, ValueError):
            return
        if batch < first or time.monotonic() > began + seconds:
            return
        time.sleep(0.02)


def watch(torch):
    batches = []

    def before_forward(module, inputs):
        is_table = isinstance(module, torch.nn.Embedding) and module.num_embeddings > VOCABULARY
        if is_table and inputs and torch.is_grad_enabled():
            with Path(FOLDER, "rows").open("a") as file:
                batch = {"pid": os.getpid(), "time": time.time(), "rows": inputs[0].tolist()}
                print(json.dumps(batch), file=file)
            batches.append(None)
            pause_before(len(batches))

    torch.nn.modules.module.register_module_forward_pre_hook(before_forward)


class AfterTorch:
    """Begins to watch when a model's code is imported, by which time PyTorch is complete."""

    def find_spec(self, name, *_):
        if name == "transformers.modeling_utils" and not getattr(self, "has_begun", False):
            self.has_begun = True
            import torch

            watch(torch)


if FOLDER:
    sys.modules.update(dict.fromkeys(os.environ.get("PROBE_HIDDEN", "").split()))
    sys.meta_path.insert(0, AfterTorch())
