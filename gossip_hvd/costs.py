"""Predicts the time of a training step; the public names of ``gossip_hvd.tools.costs``."""

from gossip_hvd.tools.costs.advice import Advice, advise, recommend
from gossip_hvd.tools.costs.agreement import Agreement
from gossip_hvd.tools.costs.job import Job
from gossip_hvd.tools.costs.measured import Measured
from gossip_hvd.tools.costs.prediction import Prediction, Study, predict
from gossip_hvd.tools.costs.sites import in_sites
from gossip_hvd.tools.costs.speeds import Speeds

__all__ = [
    "Advice",
    "Agreement",
    "Job",
    "Measured",
    "Prediction",
    "Speeds",
    "Study",
    "advise",
    "in_sites",
    "predict",
    "recommend",
]
