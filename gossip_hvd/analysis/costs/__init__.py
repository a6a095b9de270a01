"""What will a step cost?

Pure functions of a method's own plan, a model and the numbers of a cluster. ``predict`` answers for
one method; ``recommend`` chooses a row of the table of choices. Nothing here
measures or sends anything.
"""

from __future__ import annotations

from gossip_hvd.analysis.costs.advice import Advice, advise, recommend
from gossip_hvd.analysis.costs.agreement import Agreement
from gossip_hvd.analysis.costs.job import Job
from gossip_hvd.analysis.costs.measured import Measured
from gossip_hvd.analysis.costs.prediction import Prediction, Study, predict
from gossip_hvd.analysis.costs.sites import in_sites
from gossip_hvd.analysis.costs.speeds import Speeds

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
