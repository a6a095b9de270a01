"""The examples run on one rank and on two ranks, print their results, and leave no process."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from launch import launch, with_packages
from repeats import SOAK

pytestmark = pytest.mark.slow

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"
COSTS = {"seed", "seconds", "rounds", "bytes_per_rank", "bytes_per_node", "consensus_distance"}


STRICTLY = """
import os, runpy, sys, warnings
warnings.simplefilter("error")
del sys.argv[0]
sys.path[0] = os.path.dirname(sys.argv[0])
runpy.run_path(sys.argv[0], run_name="__main__")
"""


def run(ranks: int, example: str, *options: str) -> str:
    """The output of an example, with warnings as errors; one rank starts cold."""
    how = {"adapter": "torch"} if ranks > 1 else {"launcher": "python"}
    arguments = f"{EXAMPLES / example}", *options
    environ = with_packages("pandas", "scipy", "sklearn")
    done = launch(STRICTLY, ranks, *arguments, limit=120, environ=environ, **how)
    assert (done.code, done.left) == (0, ()), done.text
    return done.text


@pytest.mark.release
@pytest.mark.parametrize(
    ("example", "measure", "further", "ranks"),
    [
        ("torch_digits.py", "accuracy", (), 1),  # The next test runs it on two ranks.
        ("torch_text.py", "bits_per_byte", ("--kilobytes", "12"), 2),
    ],
)
def test_an_example_trains_and_prints_its_results(
    example: str, measure: str, further: tuple[str, ...], ranks: int, tmp_path: Path
) -> None:
    file = tmp_path / "results.json"
    seeds = (3, 4) if SOAK or ranks == 1 else (3,)
    options = ["--node-size", "1", "--epochs", "1", "--seed", *map(str, seeds), "--json", f"{file}"]
    output = run(ranks, example, "--method", "crossover", *options, *further)

    result = json.loads(file.read_text())
    assert result["method"] == "crossover"
    assert (result["ranks"], result["nodes"]) == (ranks, ranks)
    merged, replicas = f"merged_{measure}", f"replicas_{measure}"
    for seed, line in zip(seeds, result["runs"], strict=True):
        assert set(line) == COSTS | {merged, replicas}
        assert line["seed"] == seed
        assert line["seconds"] > 0
        assert (line["rounds"] > 0) == (line["bytes_per_rank"] > 0) == (ranks > 1)
        # Two nodes compute the exact mean, so their distance is 0.
        assert line["consensus_distance"] == 0
        assert f"seed {seed}, epoch  1 of 1" in output
    assert len({line[merged] for line in result["runs"]}) == len(seeds)
    assert f"method crossover, timing atc, ranks {ranks}, nodes {ranks}, epochs 1" in output
    assert output.count("nobody to exchange with") == (ranks == 1)


@pytest.mark.release
def test_the_digits_example_learns_under_awc_in_scope_world(tmp_path: Path) -> None:
    file = tmp_path / "results.json"
    options = ["--scope", "world", "--node-size", "1", "--epochs", "4", "--json", f"{file}"]
    run(2, "torch_digits.py", *options, "--method", "crossover", "--timing", "awc")

    (line,) = json.loads(file.read_text())["runs"]
    assert line["merged_accuracy"] > 0.9
    assert line["replicas_accuracy"] > 0.9
    assert line["consensus_distance"] > 0
