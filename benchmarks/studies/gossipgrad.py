"""GossipGraD, completely and without some of its parts."""

from benchmarks.studies.grid import Claim, Grid

WHERE = "16 nodes"
FULL = "GossipGraD"

GOSSIPGRAD = Grid(
    title="GossipGraD",
    about="16 nodes with batches of 64 images. The study of contraction tests the claim that "
    "updates reach all nodes after log₂ p steps. The exchange of samples is not simulated: each "
    "node keeps its own samples.",
    common="--problem fashion --model small --steps 600 --every 600 --decay cosine",
    rate=0.2,
    conditions={WHERE: "--nodes 16 --batch 64"},
    methods={
        "all-reduce": "--method allreduce",
        FULL: "--method gossipgrad",
        "asynchronous": "--method gossipgrad --timing awc",
        "without rotation": "--method gossipgrad --option rotate=false",
        "weights alone": "--method gossipgrad --option payload=weights",
        "gradients": "--method gossipgrad --option payload=gradients",
    },
    claims=(
        Claim(
            "GossipGraD is as accurate as all-reduce, to 0.3 points (Daily 2018).",
            (FULL, WHERE),
            ("all-reduce", WHERE),
            -0.3,
        ),
        Claim(
            "GossipGraD is also as accurate if exchanges overlap with the next step.",
            ("asynchronous", WHERE),
            ("all-reduce", WHERE),
            -0.3,
        ),
        Claim(
            "Partners that rotate give a higher accuracy than fixed partners.",
            (FULL, WHERE),
            ("without rotation", WHERE),
        ),
        Claim(
            "Exchanging gradients instead of weights costs at most 0.3 points (the abstract).",
            ("gradients", WHERE),
            (FULL, WHERE),
            -0.3,
        ),
    ),
)
