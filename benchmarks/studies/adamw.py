"""Text with a tuned AdamW: do the recipe and rare rounds keep up with a better all-reduce?"""

from dataclasses import replace

from benchmarks.studies.accurate import (
    ALLREDUCE,
    BOTH,
    ROTATED,
    TWO_BITS,
    FixedRate,
    PricedText,
    same_loss,
)
from benchmarks.studies.grid import Claim

COMMON = "--problem text --steps 300 --every 300 --optimizer adamw --decay linear"
BETAS = "--betas 0.8 0.95"
RARE = "GASLoC, H = 25, tuned"
PHASES = (
    '{"0":{"method":"rounded_allreduce","bits":3},'
    '"12":{"method":"gasloc","topology":"hypercube","period":25,"outer_momentum":0.5}}'
)

OUTER_TUNED = PricedText(
    title="Outer optimizers, tuned",
    about="The same task with AdamW, β₂ = 0.95, and a rate that falls in a straight line. GASLoC "
    "follows 12 steps of all-reduce in 3 bits; it has a hypercube, 4 bits, γ = 0.5 and β₁ = 0.6. "
    "All-reduce has β₁ = 0.8. Options and rates were chosen with one other seed. This lowers "
    "all-reduce's loss from 2.14 to 2.01, so the gap does not shrink.",
    common=COMMON,
    one_rate=False,
    rate=8e-3,
    seeds=4,
    tuning=(100,),
    conditions={"4 nodes": "--nodes 4 --batch 8"},
    methods={
        ALLREDUCE: f"{BOTH[ALLREDUCE]} {BETAS}",
        RARE: f"--method schedule --option phases={PHASES} --wire-dtype int4 --betas 0.6 0.95",
    },
    claims=(
        Claim(
            f"{RARE}: the loss is at most 0.056, or 2.8 %, above that of all-reduce.",
            (RARE, "4 nodes"),
            (ALLREDUCE, "4 nodes"),
            -56,
        ),
    ),
)

LONG = "gossip DiLoCo, H = 27, 4 bits"

OUTER_LONG = FixedRate(
    title="Outer optimizers in a longer run",
    about="The same task for 4,500 steps, about one pass over the text, with AdamW and a rate that "
    "falls in a straight line from 0.008, the best for all-reduce. In every 27th step "
    "`gossip_diloco` takes the mean of all four nodes in 4 bits, which is a hundredth of "
    "all-reduce's bytes. Its options, the betas and the rate were chosen with one other seed. The "
    "number of seeds, 10, depends on the results of the first 4.",
    common="--problem text --steps 4500 --every 4500 --optimizer adamw --decay linear",
    rate=8e-3,
    conditions={"4 nodes": "--nodes 4 --batch 8"},
    methods={
        ALLREDUCE: f"{BOTH[ALLREDUCE]} {BETAS}",
        LONG: "--method gossip_diloco --option period=27 --wire-dtype int4 --betas 0.8 0.99",
    },
    claims=(
        Claim(
            f"With {LONG}, the loss is at most 0.035, or 2.8 %, above that of all-reduce.",
            (LONG, "4 nodes"),
            (ALLREDUCE, "4 nodes"),
            -35,
        ),
    ),
)

ACCURATE_ADAMW = FixedRate(
    title="The recipe with AdamW",
    about="The same task on 16 nodes, with AdamW as it was "
    "[tuned for all-reduce](#outer-optimizers-tuned) on 4. The number of seeds, 54, depends on "
    "the results of the first 18.",
    common=f"{COMMON} {BETAS}",
    rate=0.016,
    seeds=54,
    conditions={"16 nodes": "--nodes 16 --batch 2"},
    methods=BOTH,
    claims=same_loss("16 nodes"),
)

FOUR_NODES = replace(
    ACCURATE_ADAMW,
    title="The recipe with AdamW on 4 nodes",
    about="The same on 4 nodes. The number of seeds was fixed before the first run.",
    seeds=40,
    conditions={"4 nodes": "--nodes 4 --batch 8"},
    claims=same_loss("4 nodes"),
)

ROTATED_ADAMW = replace(
    FOUR_NODES,
    title="Two bits with AdamW",
    about="The same with [`rotated_allreduce`](../../docs/reference/methods.md#rotated_allreduce).",
    methods={ALLREDUCE: BOTH[ALLREDUCE], ROTATED: TWO_BITS},
    claims=same_loss("4 nodes", of=ROTATED),
)
