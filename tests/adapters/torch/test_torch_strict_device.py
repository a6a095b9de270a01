"""Training on a device that is as strict as a GPU, and runs backward on another thread."""

from __future__ import annotations

import pytest
from gpu import strict_cases, strict_device
from launch import launch


@pytest.mark.slow
@pytest.mark.skipif(not strict_device.is_supported(), reason="this PyTorch has no Python devices")
def test_a_strict_device_gives_the_weights_of_the_cpu():
    program = "import gossip_hvd.torch\nfrom gpu.strict_cases import main\nmain()"
    outcome = launch(program, 2, limit=180)
    assert outcome.code == 0, outcome.text
    assert f"{len(strict_cases.CASES)} cases are right" in outcome.out
