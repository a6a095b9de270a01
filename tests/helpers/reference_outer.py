"""The references of methods with a momentum beside the optimizer's; see ``reference.py``."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np
from reference import PGA, Adam, Gossip, Matrix


@dataclass
class DiLoCo(PGA):
    """Δ = mean(θ − x) ; b ← μ b + Δ ; θ ← θ − η (Δ + μ b)."""

    eta: float = 0.7
    momentum: float = 0.9

    def __post_init__(self) -> None:
        super().__post_init__()
        self.theta, self.b = self.X[0].copy(), np.zeros_like(self.X[0])

    def average(self) -> None:
        delta = (self.theta - self.X).mean(axis=0)
        self.b = self.momentum * self.b + delta
        self.theta = self.theta - self.eta * (delta + self.momentum * self.b)
        self.X = np.tile(self.theta, (self.n, 1))


@dataclass
class GossipDiLoCo(Gossip):
    """In every H-th round: Δ = θ − W x ; b ← μ b + Δ ; θ ← θ − η (Δ + μ b) ; x ← θ."""

    H: int = 2
    eta: float = 0.6
    momentum: float = 0.85

    def __post_init__(self) -> None:
        super().__post_init__()
        self.theta, self.b = self.X.copy(), np.zeros_like(self.X)

    def change(self) -> dict[str, Matrix]:
        if (self.t + 1) % self.H:
            return {}
        return {"X": self.mixed(self.X, lambda t, s: self.mixing(t // self.H, s)) - self.X}

    def add(self, change: Mapping[str, Matrix]) -> None:
        if change:
            delta = self.theta - (self.X + change["X"])
            self.b = self.momentum * self.b + delta
            self.theta = self.theta - self.eta * (delta + self.momentum * self.b)
            self.X = self.theta.copy()


@dataclass
class GASLoC(Gossip):
    """In every H-th round: y = x + η g ; x⁺ = y − α Λ y + γ (y − y′)."""

    H: int = 2
    eta: float = 1.0
    gamma: float = 0.3
    alpha: float = 1.0

    def __post_init__(self) -> None:
        super().__post_init__()
        self.start = self.before = self.X

    def y(self) -> Matrix:
        return self.start + self.eta * (self.X - self.start)

    def change(self) -> dict[str, Matrix]:
        if (self.t + 1) % self.H:
            return {}
        laplacian = lambda t, s: np.eye(self.n) - self.mixing(t // self.H, s)  # noqa: E731
        return {"X": -self.alpha * self.mixed(self.y(), laplacian)}

    def add(self, change: Mapping[str, Matrix]) -> None:
        if change:
            y = self.y()
            self.X = self.start = y + change["X"] + self.gamma * (y - self.before)
            self.before = y


@dataclass
class Pull(Gossip):
    """y = x − γ d + μ u ; c = (W − I) y ; x ← y + c ; u ← μ u + κ c. AWC shows y, not x."""

    kappa: float = 0.2

    def __post_init__(self) -> None:
        super().__post_init__()
        self.U = np.zeros_like(self.X)

    def merge_late(self) -> None:
        c = self.late.pop("X", 0.0)
        if self.awc:
            self.U = self.mu * self.U + self.kappa * c
        self.X = self.X + c + self.mu * self.U

    def add(self, change: Mapping[str, Matrix]) -> None:
        super().add(change)
        self.U = self.mu * self.U + self.kappa * change["X"]


@dataclass
class PullAdam(Pull, Adam):
    """Pull beside Adam's steps."""
