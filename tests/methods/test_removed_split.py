"""What names ``split_allreduce`` is refused in a program, and converted in a stored file."""

from __future__ import annotations

import pytest

from gossip_hvd.adapter.options import choose
from gossip_hvd.buffer.layout import Field, Layout
from gossip_hvd.engine.saving.migration import migrated_arguments
from gossip_hvd.errors import ConfigError
from gossip_hvd.methods import RoundedAllReduce, Schedule
from gossip_hvd.methods.registry import method_in
from gossip_hvd.simulate import Simulation, VectorSimulation
from gossip_hvd.topology.nodes import Cluster

FOUR_BITS = RoundedAllReduce(bits=4)


def test_the_name_is_refused_with_what_to_type(monkeypatch):
    with pytest.raises(ConfigError, match="bits=4, without a delay"):
        choose("split_allreduce", {"timing": "delayed", "directions": 4})
    monkeypatch.setenv("GOSSIP_HVD_METHOD", "split_allreduce")
    with pytest.raises(ConfigError, match="bits=4, without a delay"):
        choose(None, {})


@pytest.mark.parametrize("kind", [Simulation, VectorSimulation])
def test_a_delay_of_the_accurate_recipe_is_refused_with_what_to_type(kind):
    method, options, _ = choose(None, {"recipe": "accurate", "timing": "delayed"})
    layout = Layout.blocks([Field("weight", "float32", 64, 4)])
    with pytest.raises(ConfigError, match=r"leave out timing .* pass bits=4"):
        kind(Cluster(((0,), (1,))), method, layout, timing=options.timing)


def test_a_stored_text_names_the_quantized_all_reduce():
    assert method_in("SplitAllReduce(bits=6, directions=16, warm_up=10)") == RoundedAllReduce(6)
    phases = "{0: 'split_allreduce', 5: 'crossover'}"
    today = Schedule({0: "rounded_allreduce", 5: "crossover"})
    assert method_in(f"Schedule(phases={phases})") == today


@pytest.mark.parametrize(
    ("saved", "today"),
    [
        ({"recipe": "accurate", "timing": "delayed"}, {"recipe": "accurate", "bits": 4}),
        (
            {"method": "split_allreduce", "timing": "awc", "bits": 8, "warm_up": 2, "seed": 1},
            {"method": "rounded_allreduce", "bits": 8, "seed": 1},
        ),
        ({"method": FOUR_BITS, "timing": "delayed"}, {"method": FOUR_BITS}),
        (
            {"method": "schedule", "phases": {0: "split_allreduce"}},
            {"method": "schedule", "phases": {0: "rounded_allreduce"}},
        ),
        ({"recipe": "accurate", "timing": "auto"}, None),
        ({"method": "gossip_aga", "timing": "delayed", "warm_up": 2}, None),
    ],
)
def test_the_arguments_in_a_keras_file_are_converted(saved, today):
    assert migrated_arguments(saved) == (today or saved)
