"""Simulates many nodes in one process; the public name of ``gossip_hvd.tools.simulate``."""

from gossip_hvd.methods.drift_correction import DriftCorrection
from gossip_hvd.tools.simulate import Simulation, VectorSimulation

__all__ = ["DriftCorrection", "Simulation", "VectorSimulation"]
