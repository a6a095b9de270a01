"""The example which shows that Horovod does not average under Keras 3, and this library does."""

from __future__ import annotations

import pytest
from launch import ROOT, launch, with_packages

pytestmark = pytest.mark.slow

PROGRAM = ROOT / "examples" / "migrate" / "keras_silence.py"


@pytest.mark.release
@pytest.mark.parametrize(
    ("module", "said"),
    [
        ("horovod.tensorflow.keras", "different: nothing was averaged"),
        ("gossip_hvd.tensorflow.keras", "equal"),
    ],
)
def test_only_one_of_them_averages(module: str, said: str) -> None:
    environ = {"KERAS_BACKEND": "tensorflow", **with_packages("scipy", "sklearn", "pandas")}
    cold = module.startswith("horovod")  # so that nothing of this library is loaded
    outcome = launch(PROGRAM, 2, module, limit=120.0, environ=environ, cold=cold)

    assert outcome.code == 0, outcome.text
    assert outcome.out.rstrip().endswith(said), outcome.text
    assert not outcome.left
