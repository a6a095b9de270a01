"""The formula is within 20 % of the steps that the benchmarks have stored, except the named ones.

Its inputs are nominal: the link's rate, the model's size, and the step without an exchange. Ranks
that share one of the testbed's two cores divide its speed.
"""

from __future__ import annotations

import json
import math
from collections import defaultdict
from dataclasses import replace
from pathlib import Path
from statistics import median

from benchmarks import on_gpu
from benchmarks.headline import entrants as headline
from benchmarks.headline.tasks import ROUND_TRIP, TASKS
from benchmarks.kinds.cases import KINDS
from benchmarks.kinds.seconds import settled_step
from benchmarks.papers import entrants as papers
from benchmarks.race.saving import RESULTS, load
from benchmarks.real_size import rows as real_size
from benchmarks.real_size.shapes import resnet_50
from gossip_hvd.auto.choices import Choice
from gossip_hvd.costs import Job, Speeds, compare, predict
from gossip_hvd.methods import method_of

CORES, TOLERANCE, WORST_MISS = 2, 0.2, 0.35


def stored(folder):
    lines = (RESULTS / folder / "runs.jsonl").read_text(encoding="utf-8").splitlines()
    return [json.loads(line) for line in lines]


def link(megabits, ranks, latency=Speeds.latency):
    speeds = Speeds.of_link(megabits * 1e6, latency)
    return replace(speeds, mixing=speeds.mixing * min(1, CORES / ranks))


def predicted(entrant, options, job, speeds):
    """Return the seconds of a step of Horovod, of the default, or with these options."""
    found = compare(job, speeds)
    if "Horovod" in entrant:
        return (found.horovod_fp16 if "fp16" in entrant else found.horovod).step.seconds
    if options.get("method") == "auto":
        return found.default.step.seconds
    row = Choice(entrant, options)
    return predict(row.method, job, speeds, row.timing, row.wire_dtype).seconds


def medians(pairs):
    return {name: map(median, zip(*some, strict=True)) for name, some in pairs.items()}


def assert_near(pairs, least, misses=()):
    """``pairs`` has the predicted and the measured seconds, by a name.

    ``misses`` names exactly those that lie outside the tolerance; docs/reference/choosing.md lists
    them too.
    """
    errors = {name: round(ours / measured - 1, 3) for name, (ours, measured) in pairs.items()}
    assert len(errors) >= least
    assert {name for name, error in errors.items() if abs(error) > TOLERANCE} == {*misses}, errors
    assert max(map(abs, errors.values())) <= WORST_MISS, errors


def test_resnet_50_on_links_of_1_and_10_gigabits():
    """A row without its own step alone has that of two hosts, slowed as its sleep is."""
    nbytes = 4 * sum(math.prod(shape) for block in resnet_50() for shape in block)
    steps = {
        row["row"]: {
            name: median(block["step"] for block in blocks)
            for name, blocks in row.items()
            if isinstance(blocks, list)
        }
        for row in load("real-size-all-reduce")["rows"]
    }
    pairs = {}
    for name, measured in steps.items():
        row = real_size.EVERY_ROW[name]
        alone = row.slowed * steps["keras-1" if row.keras else "two-1"][real_size.ALONE]
        compute = measured.get(real_size.ALONE, alone)
        job = Job.of(row.hosts, row.ranks, nbytes, compute, keras=row.keras)
        speeds = link(1e3 * row.gigabits / row.slowed, row.hosts * row.ranks)
        for entrant in measured.keys() - {real_size.ALONE}:
            options = real_size.OURS.get(entrant, {})
            pairs[name, entrant] = predicted(entrant, options, job, speeds), measured[entrant]
    misses = [
        ("two-10", real_size.HOROVOD),
        ("keras-10", real_size.HOROVOD_32),
        ("ddp-10", real_size.HOROVOD_32),
        ("eight-1", real_size.AUTO_METHOD),
    ]
    assert_near(pairs, least=20, misses=misses)


def test_gpt_2_on_a_gpu():
    """No constant of the formula was chosen with these steps in view."""
    alone = on_gpu.milliseconds_of("GPT-2", 0, (on_gpu.ALONE,)) / 1e3
    job, pairs = Job.of(2, 1, 4 * 124_475_904, alone, pcie=12e9), {}
    for step in on_gpu.stored_steps():
        found = step.gigabits and compare(job, Speeds.of_link(1e9 * step.gigabits))
        if step.model == "GPT-2" and step.exchange in on_gpu.SIXTEEN_BITS:
            pairs[step] = found.horovod_fp16.step.seconds, step.milliseconds / 1e3
        elif step.model == "GPT-2" and step.exchange.startswith("attach"):
            pairs[step] = found.default.step.seconds, step.milliseconds / 1e3
    assert_near(pairs, least=4)


def test_the_median_kind_of_job_on_a_slow_link():
    """Single kinds differ more: rows of zeros do not travel, and vectors travel exactly."""
    pairs = defaultdict(list)
    for run in stored("kinds"):
        if "step_seconds" in run and run["entrant"] != papers.DEFAULT:  # That one has its trials.
            job = Job.of(run["ranks"], 1, 4 * KINDS[run["task"]].weights, run["sleep"])
            options, speeds = papers.ENTRANTS[run["entrant"]].options, link(run["megabits"], 8)
            ours = predicted(run["entrant"], options, job, speeds)
            pairs[run["entrant"]].append((ours, settled_step(run)))
    assert_near(medians(pairs), least=3, misses=["bf16"])


def test_horovod_and_the_papers_methods():
    """Runs without sleep compute for as long as those without a link.

    Left out are the runs of gossip in which eight ranks that compute on two cores hold up each
    other's messages, and those of the default, whose choices are not stored. The other three
    send similar bytes, and their single runs vary by a fifth, so their median counts.
    """
    runs = stored("papers")
    unlinked = (one for one in runs if not (one["megabits"] or one["sleep"]))
    computing = median(one["later_step"] for one in unlinked if "Horovod" in one["entrant"])
    gossips = "Crossover-SGD", "Gossip-PGA", "SGP"
    pairs = defaultdict(list)
    for run in runs:
        name = run["entrant"]
        if run["megabits"] and ("Horovod" in name or name in gossips):
            entrant = papers.ENTRANTS[name]
            nbytes = papers.BERT_BYTES if run["task"] == "bert" else papers.MODEL_BYTES
            nodes = run["ranks"] // entrant.node_size
            job = Job.of(nodes, entrant.node_size, nbytes, run["sleep"] or computing)
            ours = predicted(name, entrant.options, job, link(run["megabits"], run["ranks"]))
            key = "gossip" if name in gossips else name, run["megabits"]
            pairs[key].append((ours, run["later_step"]))
    assert_near(medians(pairs), least=7)


def test_two_hosts_that_divide_a_batch():
    """All weights take the sparse recipe, and LoRA takes the default.

    The computation is half of one machine's, at the processor's speed during the run of two hosts.
    """
    runs = stored("headline")

    def middle(entrant, figure):
        return median(run[figure] for run in runs if run["entrant"] == entrant)

    speeds = link(TASKS["fine-tuning"].megabits, 2, ROUND_TRIP / 2e3)
    weights = middle(headline.ALL_ALONE, "weights")
    adapter = middle(headline.LORA_ALONE, "weights") - weights
    pairs = {}
    for alone, ours, count, exchange in (
        (headline.ALL_ALONE, headline.ALL_OURS, weights, "sparse"),
        (headline.LORA_ALONE, headline.LORA_OURS, adapter, "default"),
    ):
        compute = middle(alone, "step_seconds") / 2 * middle(ours, "gauge") / middle(alone, "gauge")
        found = compare(Job.of(2, 1, round(4 * count), compute), speeds)
        pairs[ours] = getattr(found, exchange).step.seconds, middle(ours, "step_seconds")
    assert_near(pairs, least=2)


def test_blocking_and_delayed_gossip():
    pairs = {}
    for run in json.loads(Path(__file__).with_name("measured_steps.json").read_text()):
        options = dict(run["options"])
        timing, wire = options.pop("timing"), options.pop("wire_dtype", None)
        segments = 1 if options.pop("segments", None) else 8
        job = Job.of(run["hosts"], run["ranks"], run["bytes"], run["compute"], segments)
        speeds = link(1, job.nodes * job.ranks)
        speeds = replace(speeds, bandwidth=run["bytes"] / run["transfer"])
        ours = predict(method_of(**options), job, speeds, timing, wire).seconds
        pairs[len(pairs)] = ours, run["measured"]
    assert_near(pairs, least=18)
