"""Which changes to gossip bring the accuracy of 64 nodes closest to all-reduce?"""

from benchmarks.studies.grid import Claim, Grid

WHERE = "64 nodes"
RECIPES = {
    "Crossover": "--method crossover",
    "two peers": "--method gossip --option peers=2",
    "two peers early": '--method gossip --option peers={"0":2,"200":1}',
    "all-reduce early": '--method schedule --option phases={"0":"allreduce","120":"crossover"}',
    "average every 6 steps": "--method gossip_pga --option base=crossover --option period=6",
    "less mixing late": "--method dsgd_ac --option base=crossover",
    "averaged momentum": "--method averaged_momentum --option base=crossover",
    "quasi-global momentum": "--method quasi_global --option base=crossover",
}

RECIPE = Grid(
    title="A recipe for 64 nodes",
    about="64 nodes with batches of 16 images. The merged model is the mean of all nodes, as "
    "after `average_parameters`. The model has no batch norm.",
    common="--problem fashion --model small --steps 600 --every 600 --decay cosine",
    rate=0.2,
    tuning=range(100, 110),
    conditions={WHERE: "--nodes 64 --batch 16"},
    methods={"all-reduce": "--method allreduce", **RECIPES},
    claims=tuple(
        Claim(
            f"{name[0].upper()}{name[1:]}: at most 0.3 points less accurate than all-reduce.",
            (name, WHERE),
            ("all-reduce", WHERE),
            -0.3,
        )
        for name in RECIPES
    ),
)
