"""The methods: one file for each paper, and one interface for all.

Other code asks what a method declares, never its name or class: ``needs`` says what it keeps and
exchanges, ``Stage.codec`` how a mean is quantized, ``when`` and ``overlaps`` when its round is
applied, and ``standard_mixing`` whether the engine's own loops, the GPU and overlap with backward
apply. For examples of the optional functions see Gossip-AGA (``note``, ``observe``, ``finish``),
CECA (``arrays``, ``begin``, ``message``), SGP (``before_step``, ``after_step``,
``mixing_factors``), DecentLaM (``when``) and the sparse recipe (``tunes``).
"""

from __future__ import annotations

from gossip_hvd.methods.adaptive_consensus import AdaptiveConsensus
from gossip_hvd.methods.allreduce import AllReduce
from gossip_hvd.methods.ceca import Ceca
from gossip_hvd.methods.contract import Method, State, restored
from gossip_hvd.methods.crossover import Crossover
from gossip_hvd.methods.decentlam import DecentLaM
from gossip_hvd.methods.diloco import DiLoCo
from gossip_hvd.methods.gasloc import GASLoC
from gossip_hvd.methods.global_averaging import GossipAGA, GossipPGA
from gossip_hvd.methods.gossip import Gossip
from gossip_hvd.methods.gossip_diloco import GossipDiLoCo
from gossip_hvd.methods.gossipgrad import GossipGraD
from gossip_hvd.methods.local_sgd import LocalSGD, PostLocalSGD
from gossip_hvd.methods.momentum import AveragedMomentum
from gossip_hvd.methods.noloco import NoLoCo
from gossip_hvd.methods.over import Silent
from gossip_hvd.methods.pull import Pull
from gossip_hvd.methods.push_sum import SGP
from gossip_hvd.methods.quasi_global import QuasiGlobal
from gossip_hvd.methods.registry import METHODS, method_of
from gossip_hvd.methods.rotated_allreduce import RotatedAllReduce
from gossip_hvd.methods.rounded_allreduce import RoundedAllReduce
from gossip_hvd.methods.schedule import Schedule
from gossip_hvd.methods.slowmo import SlowMo
from gossip_hvd.methods.sparse import Sparse

__all__ = [
    "METHODS",
    "SGP",
    "AdaptiveConsensus",
    "AllReduce",
    "AveragedMomentum",
    "Ceca",
    "Crossover",
    "DecentLaM",
    "DiLoCo",
    "GASLoC",
    "Gossip",
    "GossipAGA",
    "GossipDiLoCo",
    "GossipGraD",
    "GossipPGA",
    "LocalSGD",
    "Method",
    "NoLoCo",
    "PostLocalSGD",
    "Pull",
    "QuasiGlobal",
    "RotatedAllReduce",
    "RoundedAllReduce",
    "Schedule",
    "Silent",
    "SlowMo",
    "Sparse",
    "State",
    "method_of",
    "restored",
]
