"""Does gossip keep more accuracy than all-reduce when the global batch grows?"""

from benchmarks.studies.grid import Claim, Grid

SMALL, LARGE, LARGEST = "512", "8,192", "32,768"

LARGE_BATCHES = Grid(
    title="Large batches",
    about="Eight nodes train on 600,000 images, which are ten epochs, with different sizes of "
    "the global batch. As in the paper, the learning rate rises in the first 40 % of all steps, "
    "and then falls.",
    common="--problem fashion --model small --nodes 8 --decay crossover",
    axis="pictures in a global batch",
    conditions={
        SMALL: "--batch 64 --steps 1170 --every 1170",
        "2,048": "--batch 256 --steps 292 --every 292",
        LARGE: "--batch 1024 --steps 73 --every 73",
        LARGEST: "--batch 4096 --steps 18 --every 18",
    },
    methods={
        "all-reduce": "--method allreduce",
        "Crossover": "--method crossover",
        "SGP": "--method sgp",
    },
    claims=(
        Claim(
            "At a very large batch Crossover-SGD is more accurate than all-reduce (Yeo 2023: 74.2 "
            "% and 72.8 % at 131,072).",
            ("Crossover", LARGEST),
            ("all-reduce", LARGEST),
        ),
        Claim(
            "At a large batch Crossover-SGD is more accurate than all-reduce (75.2 % and 74.9 % at "
            "98,304).",
            ("Crossover", LARGE),
            ("all-reduce", LARGE),
        ),
        Claim(
            "At a usual batch Crossover-SGD is at most 0.3 points less accurate.",
            ("Crossover", SMALL),
            ("all-reduce", SMALL),
            -0.3,
        ),
    ),
)
