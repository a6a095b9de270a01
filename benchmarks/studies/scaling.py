"""Crossover-SGD with 4, 16 and 64 nodes at one global batch, also without some of its parts."""

from benchmarks.studies.grid import Claim, Grid

CROSSOVER, ALLREDUCE = "Crossover", "all-reduce"
MANY, FEW = "64 nodes", "4 nodes"

SCALING = Grid(
    title="Crossover-SGD as nodes grow",
    about="A global batch of 1,024 images is divided among 4, 16 or 64 nodes. The ranks of a "
    "node average their gradients. So the results for 4 nodes also hold for 64 ranks in 4 nodes.",
    common="--problem fashion --model small --steps 600 --every 600 --decay cosine",
    axis="nodes",
    rate=0.2,
    tuning=range(100, 110),
    conditions={
        FEW: "--nodes 4 --batch 256",
        "16 nodes": "--nodes 16 --batch 64",
        MANY: "--nodes 64 --batch 16",
    },
    methods={
        ALLREDUCE: "--method allreduce",
        CROSSOVER: "--method crossover",
        "SGP": "--method sgp",
        "without segments": "--method crossover --segments one",
        "without fair peers": "--method crossover --option peers=unfair",
    },
    claims=(
        Claim(
            "With 64 nodes Crossover-SGD is less accurate than all-reduce (Yeo 2023: 74.1 % and "
            "75.6 %).",
            (ALLREDUCE, MANY),
            (CROSSOVER, MANY),
        ),
        Claim(
            "With 64 nodes Crossover-SGD is more accurate than SGP (74.1 % and 73.1 %).",
            (CROSSOVER, MANY),
            ("SGP", MANY),
        ),
        Claim(
            "With 64 ranks in 4 nodes Crossover-SGD is at most 0.3 points less accurate than "
            "all-reduce.",
            (CROSSOVER, FEW),
            (ALLREDUCE, FEW),
            -0.3,
        ),
        Claim(
            "With 64 nodes Crossover-SGD is more accurate if each segment has its own peer.",
            (CROSSOVER, MANY),
            ("without segments", MANY),
        ),
        Claim(
            "With 64 nodes Crossover-SGD is more accurate with fair peers.",
            (CROSSOVER, MANY),
            ("without fair peers", MANY),
        ),
    ),
)
