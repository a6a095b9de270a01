"""With ``same_batch`` a job is the training of one machine: its rows, its weights and its logs."""

from __future__ import annotations

import pytest
from installed import needs
from launch import run_cases

pytestmark = pytest.mark.slow


@pytest.mark.release
@needs("transformers", "5.0", "the optimizer and the token counts of the cases")
def test_hugging_faces_trainer():
    run_cases("same_batch_transformers.py", limit=300)


@pytest.mark.release
@needs("lightning", "2.2", "the logger of the cases")
def test_lightning():
    run_cases("same_batch_lightning.py", hidden="transformers", limit=300)


@pytest.mark.extended
@needs("transformers", "5.0", "the optimizer of the cases")
@needs("lightning", "2.2", "the precision plug-in of the cases")
def test_trainers_with_overlapping_data_or_skipped_batches():
    run_cases("overlaps_and_skips.py", limit=300)


@pytest.mark.extended
def test_a_loop_of_ones_own():
    run_cases("same_batch_loop.py", limit=300)


@pytest.mark.extended
def test_loops_whose_batches_have_few_rows():
    run_cases("same_batch_small_batches.py", hidden="transformers")
