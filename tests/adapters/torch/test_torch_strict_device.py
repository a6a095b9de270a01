"""Training on a device that is as strict as a GPU, and runs backward on another thread."""

from __future__ import annotations

import pytest
from gpu import strict_cases, strict_device
from launch import launch

pytestmark = pytest.mark.release


@pytest.mark.slow
@pytest.mark.skipif(not strict_device.is_supported(), reason="this PyTorch has no Python devices")
def test_a_strict_device_gives_the_weights_of_the_cpu():
    program = "import gossip_hvd.torch\nfrom gpu.strict_cases import main\nmain()"
    outcome = launch(program, 2, limit=180)
    assert outcome.code == 0, outcome.text
    assert f"{len(strict_cases.CASES)} cases are right" in outcome.out


@pytest.mark.slow
@pytest.mark.skipif(not strict_device.is_supported(), reason="this PyTorch has no Python devices")
def test_merges_checks_and_checkpoints_on_a_device_without_float64():
    program = "import gossip_hvd.torch\nfrom gpu import strict_cases\n"
    outcome = launch(f"{program}strict_cases.main_without_float64()", 2, limit=180)
    assert outcome.code == 0, outcome.text
    assert f"{len(strict_cases.WITHOUT_FLOAT64)} cases are right" in outcome.out
