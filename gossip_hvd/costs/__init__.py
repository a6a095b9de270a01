"""Predicts the time of a training step; the public name of ``gossip_hvd.analysis.costs``."""

from gossip_hvd.analysis.costs import (
    Advice,
    Agreement,
    Job,
    Measured,
    Prediction,
    Speeds,
    Study,
    advise,
    in_sites,
    predict,
    recommend,
)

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
