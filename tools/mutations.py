"""Checks that the tests can fail: puts one fault at a time into a copy of the package.

    python tools/mutations.py                  every fault
    python tools/mutations.py pga-period ...   these

For each fault, the tests of ``make test`` in the nearest files run first. If they pass, all of
``make test`` runs. A fault *survives* if no test fails; the exit code is then 1.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

PROJECT = Path(__file__).resolve().parent.parent
LEFT_OUT = shutil.ignore_patterns(".git", ".venv", "build", ".*_cache", "results")
OF_MAKE_TEST = "not (extended or release or prose or links or slurm or ucx)"


@dataclass(frozen=True)
class Fault:
    """One wrong line.

    Attributes:
        file: below ``gossip_hvd/``.
        right: text that occurs once in that file.
        wrong: what replaces it.
        nearest: test files below ``tests/``, separated by spaces.
    """

    file: str
    right: str
    wrong: str
    nearest: str


FAULTS = {
    # In the engine and below it.
    "mixing-weight": Fault(
        "topology/contract.py",
        "destination: int, weight: float = 0.5",
        "destination: int, weight: float = 0.45",
        "topology",
    ),
    "mixing-weights-swapped": Fault(
        "buffer/mixing.c",
        "corrected(s[i] * rest + r[i] * w,",
        "corrected(s[i] * w + r[i] * rest,",
        "buffer",
    ),
    "same-peers-in-every-round": Fault(
        "topology/crossover.py",
        "seeded_random.permutations(n, seed, round, segments)",
        "seeded_random.permutations(n, seed, 0, segments)",
        "topology",
    ),
    "no-rotation": Fault(
        "topology/gossipgrad.py",
        "sweep = round // self.inner._period(n) % n",
        "sweep = 0",
        "topology",
    ),
    "pga-period": Fault(
        "methods/global_averaging.py",
        "return (number + 1) % self.period == 0",
        "return number % self.period == 0",
        "methods/test_methods.py",
    ),
    "aga-period": Fault(
        "methods/global_averaging.py",
        "state.since + 1 >= state.period",
        "state.since >= state.period",
        "methods/test_methods.py",
    ),
    "no-correction-in-c": Fault("buffer/mixing.c", "-(uint32_t)(x != s);", "0;", "buffer"),
    "no-correction-in-numpy": Fault(
        "buffer/mixing.py", "mixed[wrong] = corrected[wrong]", "pass", "buffer"
    ),
    "biased-rounding": Fault(
        "compression/modulo.py",
        "seeded_random.uniform_integer(256, seed, number, 0, OFFSETS)",
        "0",
        "engine/test_golden.py",
    ),
    "resume-forgets-distances": Fault(
        "engine/saving/state.py",
        "known.view(np.float32) if known.nbytes == rows.nbytes else np.inf",
        "np.inf",
        "methods/test_saved.py",
    ),
    # In the adapters, where only real ranks reach.
    "unequal-nodes-count-the-same": Fault(
        "adapter/model.py",
        "if summed else cluster.gradient_scale(self.session.node)",
        "if summed else 1.0",
        "adapters/torch/test_torch_papers.py",
    ),
    "seed-of-peers-ignored": Fault(
        "adapter/engine_factory.py",
        "seed=options.seed",
        "seed=0",
        "adapters/torch/test_torch_papers.py",
    ),
    "aga-gets-no-loss-from-keras": Fault(
        "adapter/variables/training.py",
        "self.model.engine.loss = float(loss)",
        "self.model.engine.loss = 1.0",
        "adapters/tensorflow/test_keras_papers.py",
    ),
    "prediction-ignores-clipping": Fault(
        "torch/core/step/prediction.py",
        "self._gradients, self.trust.scale, values)",
        "self._gradients, 1.0, values)",
        "adapters/torch/test_torch_backward.py",
    ),
    "int4-sends-int8": Fault(
        "adapter/engine_factory.py",
        "== AUTO else options.wire_dtype,",
        '== AUTO else {"int4": "int8"}.get(options.wire_dtype, options.wire_dtype),',
        "adapters/torch/test_torch_methods.py",
    ),
    "keras-predicts-with-the-loss-scale": Fault(
        "tensorflow/overlap.py",
        "factor = step.scale * unscale",
        "factor = step.scale",
        "adapters/tensorflow/test_keras_overlap.py",
    ),
    "keras-mixes-into-its-prediction": Fault(
        "tensorflow/overlap.py",
        "bool(step.sent) and not is_predicted",
        "bool(step.sent)",
        "adapters/tensorflow/test_keras_overlap.py",
    ),
    "merge-weighs-ranks": Fault(
        "torch/core/model/averaging.py",
        "1.0 / len(current.node_ranks) if by_node else 1.0",
        "1.0",
        "adapters/torch/test_torch_buffers.py",
    ),
    "fit-ends-without-a-merge": Fault(
        "tensorflow/keras/callbacks/replicas.py",
        'if self.merge not in ("auto", None) and session.current().world.size > 1:',
        'if self.merge not in ("auto", None) and session.current().world.size > 99:',
        "adapters/tensorflow/test_keras_callbacks.py",
    ),
    "restore-keeps-only-the-round": Fault(
        "torch/core/model/checkpoint.py",
        'gossip.load_state_dict(state["gossip"].get(name, {}))',
        'gossip.begin_at(state["gossip"][name]["round"])',
        "adapters/torch/test_torch_released.py",
    ),
    # In the checks, and in what is known of the optimizer.
    "samples-become-rare": Fault(
        "auto/sampling/gathering.py",
        "PERIOD if sampler.chooses_method else RAREST",
        "RAREST",
        "adapters/torch/test_torch_auto_checks.py",
    ),
    "samples-restart-at-join": Fault(
        "auto/sampling/gathering.py",
        "(sampler.rounds + 1) % period",
        "sampler.count % period",
        "adapters/torch/test_torch_auto_checks.py",
    ),
    "host-steps-are-sampled": Fault(
        "auto/sampling/gathering.py",
        " or sampler.hides_own_gradient:",
        ":",
        "adapters/torch/test_torch_auto_checks.py",
    ),
    "old-samples-hide-skew": Fault(
        "auto/guards/data_skew.py",
        "Limits(10, 0.1, 4.5)",
        "Limits(WINDOW, 0.1, 4.5)",
        "adapters/shared/test_data_skew.py",
    ),
    "verdict-ignores-other-checks": Fault(
        "auto/guards/data_skew.py",
        "found.is_shuffled and not others_object",
        "found.is_shuffled",
        "adapters/torch/test_torch_auto_checks.py",
    ),
    "rare-rows-retire": Fault(
        "auto/guards/rare_rows.py",
        "self.is_undecided or is_time",
        "self.is_undecided",
        "adapters/torch/test_torch_auto_checks.py",
    ),
    "failed-check-allows-gossip": Fault(
        "auto/sampling/sampler.py",
        "if subscriber.guards_gossip and self.chooses_method",
        "if not subscriber.guards_gossip and self.chooses_method",
        "adapters/torch/test_torch_auto_checks.py",
    ),
    "every-optimizer-is-alike": Fault(
        "adapter/optimizer_facts.py",
        "ALIKE = 0.002",
        "ALIKE = 2.0",
        "adapters/torch/test_torch_optimizer_facts.py",
    ),
    "history-is-taken-for-granted": Fault(
        "adapter/optimizer_facts.py",
        "return rule, matches.get(rule, False)",
        "return rule, True",
        "adapters/torch/test_torch_optimizer_facts.py",
    ),
    # In the merge, in skipped steps, and in what only one test reaches.
    "merge-after-gossip-is-late": Fault(
        "engine/weights/equal_replicas.py",
        "has_skipped = has_gossiped and not is_in_step",
        "has_skipped = has_gossiped",
        "adapters/torch/test_torch_auto_habits.py",
    ),
    "merge-forgets-the-weights": Fault(
        "engine/engine.py",
        "if self.replicas.weights_differ:",
        "if not self.replicas.weights_differ:",
        "adapters/torch/test_torch_auto_habits.py",
    ),
    "merge-forgets-the-state": Fault(
        "engine/weights/optimizer_state.py",
        "if not spread.any():",
        "if spread.any():",
        "adapters/torch/test_torch_auto_habits.py",
    ),
    "merge-forgets-the-loss-scale": Fault(
        "torch/core/step/merged_state.py",
        "scaler.load_state_dict(state)",
        "pass",
        "adapters/torch/test_torch_auto_habits.py",
    ),
    "restore-leaves-replicas-apart": Fault(
        "adapter/elastic.py",
        "model.engine.replicas.suspect()",
        "model.engine.replicas.restart()",
        "adapters/torch/test_torch_auto_habits.py",
    ),
    "new-optimizer-leaves-replicas-apart": Fault(
        "adapter/model.py",
        "may_differ=self.session.replicas.apart",
        "may_differ=False",
        "adapters/torch/test_torch_auto_habits.py",
    ),
    "samples-always-look-equal": Fault(
        "engine/weights/equal_replicas.py",
        "ROUNDING = 4e-6",
        "ROUNDING = 4e6",
        "adapters/torch/test_torch_auto_habits.py",
    ),
    "no-script-reads-its-gradients": Fault(
        "torch/core/hooks/gradient_reads.py",
        "watcher.has_read = True",
        "pass",
        "adapters/torch/test_torch_auto_habits.py",
    ),
    "every-script-votes": Fault(
        "engine/finite_vote.py",
        "self.reads.anywhere |= bool(votes[-1])",
        "self.reads.anywhere = True",
        "adapters/torch/test_torch_auto_habits.py",
    ),
    "skipped-steps-go-unnoticed": Fault(
        "auto/guards/skip_rate.py",
        "EXCESS = 3",
        "EXCESS = 300",
        "adapters/torch/test_torch_auto_habits.py",
    ),
    "keras-keeps-its-overflow": Fault(
        "tensorflow/keras/skipping.py",
        "lambda: skipping.is_bad",
        "lambda: False",
        "adapters/tensorflow/test_keras_auto_habits.py",
    ),
    "keras-gossips-with-factored-state": Fault(
        "tensorflow/keras/merged_state.py",
        '"float" in dtype and shape in shapes',
        '"float" in dtype',
        "adapters/tensorflow/test_keras_auto_habits.py",
    ),
    "false-option-is-not-saved": Fault(
        "tensorflow/keras/saved_arguments.py",
        "in arguments.items() if value is not None}",
        "in arguments.items() if value}",
        "adapters/tensorflow/test_keras_auto_habits.py",
    ),
    "fused-mean-ignores-sites": Fault(
        "allreduce/host.py",
        " and not masses and",
        " and",
        "methods/test_methods_sites.py",
    ),
    # In the tuner.
    "every-trial-wins": Fault(
        "auto/policy.py",
        "if _has_won(tried, state, estimates) and _may_keep",
        "if _may_keep",
        "auto/test_policy.py engine/test_auto_method.py",
    ),
    "findings-are-not-obeyed": Fault(
        "auto/policy.py",
        "state = _obey_evidence(state, review, estimates)",
        "pass",
        "auto/test_policy.py engine/test_auto_method.py",
    ),
    "alarm-is-not-heard": Fault(
        "auto/tuner.py",
        "return has_news",
        "return False",
        "engine/test_auto_method.py",
    ),
}


def first_failure(copy: Path, paths: list[str], workers: str) -> str:
    """Run the tests of ``make test`` in these paths; return the id of one that fails, or ""."""
    command = [sys.executable, "-m", "pytest", "-x", "-q", "--tb=no", "-rfE", "-n", workers]
    command += ["--dist", "loadscope", "-m", OF_MAKE_TEST, *paths]
    variables = {**os.environ, "PYTHONPATH": f"{copy}"}
    done = subprocess.run(command, cwd=copy, env=variables, capture_output=True, text=True)
    failures = [line for line in done.stdout.splitlines() if line.startswith("FAILED ")]
    if done.returncode and not failures:
        sys.exit(f"pytest has ended with {done.returncode}:\n{done.stdout}{done.stderr}")
    return failures[0].split()[1] if failures else ""


def build_loops(copy: Path) -> None:
    """Build the C loops from the C files that the copy has now."""
    command = [sys.executable, "setup.py", "--quiet", "build_ext", "--inplace"]
    subprocess.run(command, cwd=copy, check=True)


def rewrite(file: Path, text: str, copy: Path) -> None:
    """Replace the text of a file in the copy; a C file takes effect only by a build."""
    file.write_text(text, encoding="utf-8")
    if file.suffix != ".py":
        build_loops(copy)


def is_caught(name: str, copy: Path, *, only_nearest: bool) -> bool:
    """Put a fault into the copy, run the tests, print the result, and take the fault out again."""
    fault = FAULTS[name]
    file = copy / "gossip_hvd" / fault.file
    text = file.read_text(encoding="utf-8")
    if text.count(fault.right) != 1:
        sys.exit(f"{name}: {fault.file} no longer has exactly one {fault.right!r}.")
    rewrite(file, text.replace(fault.right, fault.wrong), copy)
    failure = first_failure(copy, [f"tests/{path}" for path in fault.nearest.split()], "0")
    if not (failure or only_nearest):
        failure = first_failure(copy, ["tests"], os.environ.get("WORKERS", "3"))
    rewrite(file, text, copy)
    print(f"{name}: {f'caught by {failure}' if failure else 'SURVIVES'}", flush=True)
    return bool(failure)


def main() -> int:
    """Try the faults that the arguments name."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("names", nargs="*", metavar="FAULT", help=", ".join(FAULTS))
    parser.add_argument("--nearest", action="store_true", help="run only the nearest files")
    given = parser.parse_args()
    if unknown := [name for name in given.names if name not in FAULTS]:
        parser.error(f"{unknown[0]!r} is none of: {', '.join(FAULTS)}")
    with tempfile.TemporaryDirectory() as folder:
        copy = Path(shutil.copytree(PROJECT, Path(folder, "project"), ignore=LEFT_OUT))
        build_loops(copy)
        caught = [is_caught(one, copy, only_nearest=given.nearest) for one in given.names or FAULTS]
    print(f"{sum(caught)} of {len(caught)} faults were caught.")
    return int(not all(caught))


if __name__ == "__main__":
    sys.exit(main())
