"""What a job tells its user and its program of what ``"auto"`` options have chosen."""

from __future__ import annotations

from dataclasses import dataclass

from gossip_hvd.auto.candidates import HOST_FP16, ExchangeConfig
from gossip_hvd.auto.ratio_policy import LinkProbe
from gossip_hvd.compression.codec import CODECS
from gossip_hvd.methods.contract import Method
from gossip_hvd.quantities import in_words

METHOD_AUTO, RECIPE_AUTO = "method='auto'", "recipe='auto'"

THE_JOB = "the job"
"""Stands in for the option that has asked for trials, if the program has typed none."""

NO_METHOD = "all ranks keep equal weights unless the script passes method='auto'"
"""Why a job does not gossip by default."""


@dataclass(frozen=True)
class MeasuredChoice:
    """What a job without a method, or with ``"auto"`` options, has kept after its trials.

    Attributes:
        exchange: what it does, such as ``"the 4-bit all-reduce"``.
        gossips: whether the nodes' weights differ under it.
        arguments: of ``DistributedOptimizer`` that make the same choice without trials, as text;
            empty for the host library, which the script has without gossip_hvd.
        since: how many steps the optimizer had taken when it began to run without a break.
        step: the seconds of an optimizer's step with it.
        baseline: the exchange with which the job has begun, such as ``"Horovod's all-reduce"``.
        baseline_step: the seconds of a step with that; None if times have changed since.
        trial_seconds: what the trials that have failed have cost so far, as an estimate.
        name: the value of ``GOSSIP_HVD_CHOICE`` that makes the same choice without trials.
        fp16_step: the seconds of a step with the host library's all-reduce in fp16; None if the
            job has not timed that, or has chosen it.
    """

    exchange: str
    gossips: bool
    arguments: str
    since: int
    step: float
    baseline: str
    baseline_step: float | None
    trial_seconds: float
    name: str
    fp16_step: float | None = None


def describe(config: ExchangeConfig, host: str = "Horovod", own: str = "gossip") -> str:
    """Return a candidate in words.

    Args:
        config: the candidate.
        host: the name of the host library.
        own: the words for the job's own method.
    """
    if config.is_host:
        return f"{host}'s all-reduce" + (" in fp16" if config.method == HOST_FP16 else "")
    if all_reduce := config.all_reduce:
        return describe_all_reduce(all_reduce)
    name = config.weights_dtype
    words = f"{own} in {CODECS[name].bits:.0f} bits" if name else own
    if words == "gossip":
        words = "gossip at full precision"
    features = ["one peer"] * config.has_one_peer + ["a delay"] * config.is_delayed
    return f"{words} with {' and '.join(features)}" if features else words


def describe_all_reduce(method: Method) -> str:
    """Return one of our all-reduces in words."""
    options = method.options()
    if options.get("levels"):
        return "the all-reduce in five levels (under 3 bits)"
    normalized = "normalized " if options.get("normalize") else ""
    bits = options.get("bits")
    return f"the {normalized}{bits}-bit all-reduce" if bits else "the exact all-reduce"


def in_place_of(typed: str) -> str:
    """Return the words that follow the options which would replace what the program has typed."""
    return "" if typed == THE_JOB else f" in place of {typed}"


def announcement(
    choice: MeasuredChoice, before: MeasuredChoice | None, typed: str, *, is_forced: bool = False
) -> str:
    """Say what the job does after its trials, and what it has measured.

    Args:
        choice: their result.
        before: the result that it has announced last, if any.
        typed: the option that has asked for them.
        is_forced: whether no other candidate is allowed.
    """
    step = f"A step takes {in_words(choice.step)}"
    repeat = f"For a run without trials, set GOSSIP_HVD_CHOICE={choice.name}"
    is_baseline = choice.exchange == choice.baseline
    if is_baseline and (before is None or before.exchange == choice.exchange):
        tried = "nothing that it has tried was faster" if choice.trial_seconds else ""
        reason = tried or "nothing else promises to be clearly faster"
        reason = "nothing else is allowed" if is_forced else reason
        return f"{typed} keeps {choice.exchange}, since {reason}. {step}. {repeat}."
    weights, has_gossiped = "", before is not None and before.gossips
    if typed == METHOD_AUTO and choice.gossips != has_gossiped:
        weights = f", so the nodes' weights {'now differ' if choice.gossips else 'are equal again'}"
    if choice.baseline_step is not None and not is_baseline:
        step += f", and {in_words(choice.baseline_step)} with {choice.baseline}"
    line = f"{typed} uses {choice.exchange} from step {choice.since + 1} on{weights}. {step}."
    if choice.arguments:
        repeat += f", or pass {choice.arguments}{in_place_of(typed)}"
    return f"{line} {repeat}."


def will_not_gossip(cause: str) -> str:
    """Say why ``method="auto"`` chooses among the all-reduces only."""
    return f"It will not gossip, since {cause}."


def avoids_coarse_quantization(cause: str) -> str:
    """Say why it leaves out some of the all-reduces."""
    return f"It avoids coarse quantization, since {cause}."


def changed_ratio(before: str, after: str, probe: LinkProbe, number: int) -> str:
    """Say why the sparse recipe has another ratio from that step on."""
    return (
        f"the job has chosen {after} from step {number} on: a step computes for "
        f"{probe.compute:.3g} s, and at {before} its bytes took {max(0.0, probe.transfer):.3g} s."
    )
