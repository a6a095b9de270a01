"""Predicts the time of a training step; the public names of ``gossip_hvd.tools.costs``."""

from gossip_hvd.tools.costs.comparison import Comparison, Exchange, compare
from gossip_hvd.tools.costs.job import Job, in_sites
from gossip_hvd.tools.costs.measured import Measured
from gossip_hvd.tools.costs.prediction import Prediction, predict
from gossip_hvd.tools.costs.speeds import Speeds

__all__ = [
    "Comparison",
    "Exchange",
    "Job",
    "Measured",
    "Prediction",
    "Speeds",
    "compare",
    "in_sites",
    "predict",
]
