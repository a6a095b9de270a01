"""Gossip between 2 or 4 sites, which average exactly inside, against gossip between all nodes."""

from benchmarks.studies.grid import Claim, Grid
from benchmarks.studies.scaling import SCALING

FLAT = "flat gossip"
CONDITIONS = {name: SCALING.conditions[name] for name in ("16 nodes", "64 nodes")}
IN_SITES = {f"{count} sites": f"--method crossover --sites {count}" for count in (2, 4)}

SITES = Grid(
    title="Sites against flat gossip",
    about="The task of `scaling` on 16 or 64 nodes in 2 or 4 equal sites. A site averages its "
    "gradients, and Crossover-SGD runs between sites. All have the learning rate that is best for "
    "flat gossip. The 20 seeds and the limit were fixed before the first run.",
    common=SCALING.common,
    axis="nodes",
    rate=SCALING.rate,
    tuning=SCALING.tuning,
    one_rate=True,
    seeds=20,
    conditions=CONDITIONS,
    methods={FLAT: "--method crossover", **IN_SITES},
    claims=[
        Claim(
            f"With {nodes} in {sites}, Crossover-SGD is no less accurate than without sites.",
            (sites, nodes),
            (FLAT, nodes),
            -0.1,
        )
        for nodes in CONDITIONS
        for sites in IN_SITES
    ],
)
