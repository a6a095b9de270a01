"""What every entrant trains: the model, its data, its schedule and its target loss."""

from __future__ import annotations

import platform
import random
from functools import cache
from pathlib import Path
from pydoc_data.topics import topics

import numpy as np

from benchmarks.programs.programs import LANGUAGE_MODEL, pretrained
from benchmarks.race.saving import ROOT

TARGET = 3.6
"""The test loss at which a run ends."""

TOKENS, TEST_ROWS = 64, 24
"""The tokens of a row, and the rows on which the loss is measured."""

WARM_UP, FLOOR = 0.1, 0.1
"""The learning rate rises in a tenth of the planned steps, then falls to a tenth and stays."""

CHECKS = 0.3, 0.55, 0.75, 0.87, 1.0, 1.2, 1.5
"""The parts of the planned steps after which the model is evaluated."""


@cache
def model_folder() -> Path:
    """Download the model; the simulated hosts cannot reach the hub."""
    return Path(pretrained(LANGUAGE_MODEL))


@cache
def data_file() -> Path:
    """Return a file with Python's language reference as rows of tokens, ``train`` and ``test``.

    Paragraphs that occur twice are taken once, and no paragraph is in both parts.
    """
    path = ROOT / "build" / "headline" / f"reference-{platform.python_version()}.npz"
    if not path.exists():
        from tokenizers import Tokenizer

        texts = {" ".join(one.split()) for text in topics.values() for one in text.split("\n\n")}
        paragraphs = sorted(one for one in texts if len(one) > 80)
        random.Random(0).shuffle(paragraphs)
        tokenizer, held_out = Tokenizer.from_file(f"{model_folder()}/tokenizer.json"), 4 * TEST_ROWS
        test, train = (
            np.array(tokenizer.encode("\n".join(part)).ids)
            for part in (paragraphs[:held_out], paragraphs[held_out:])
        )
        path.parent.mkdir(parents=True, exist_ok=True)
        np.savez(path, train=_rows(train), test=_rows(test)[:TEST_ROWS])
    return path


def _rows(tokens: np.ndarray) -> np.ndarray:
    return tokens[: len(tokens) // TOKENS * TOKENS].reshape(-1, TOKENS)


def rate_factor(step: int, planned: int) -> float:
    """Return the part of the peak learning rate in a step, counted from 0."""
    return min((step + 1) / (WARM_UP * planned), max(FLOOR, 1 - step / planned))


def check_steps(planned: int) -> list[int]:
    """Return the steps after which a run is evaluated."""
    return sorted({max(1, round(part * planned)) for part in CHECKS})
