"""Simulates many nodes in one process; the public name of ``gossip_hvd.analysis.simulate``."""

from gossip_hvd.analysis.simulate import Simulation, VectorSimulation

__all__ = ["Simulation", "VectorSimulation"]
