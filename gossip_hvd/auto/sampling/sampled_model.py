"""What the sampler and the guards read of a model; ``adapter/model.py`` has the model itself."""

# ruff: noqa: D102 - the classes that these protocols stand for describe them
from __future__ import annotations

from typing import Protocol

from gossip_hvd.auto.evidence import EvidenceRecord
from gossip_hvd.engine.engine import Engine
from gossip_hvd.job.context import Session
from gossip_hvd.methods import Method


class Optimizer(Protocol):
    """A part of ``OptimizerFacts``."""

    @property
    def name(self) -> str: ...
    @property
    def rule(self) -> str: ...
    @property
    def responses(self) -> object: ...
    @property
    def is_linear(self) -> bool: ...


class Options(Protocol):
    """A part of ``EngineOptions``."""

    @property
    def is_auto_method(self) -> bool: ...
    @property
    def limit(self) -> str: ...
    def typed_name(self, method: Method) -> str: ...


class Factory(Protocol):
    """A part of ``EngineFactory``."""

    evidence: EvidenceRecord

    @property
    def facts(self) -> Optimizer: ...


class Traits(Protocol):
    """A part of ``ModelTraits``."""

    @property
    def has_local_steps(self) -> bool: ...


class SampledModel(Protocol):
    """A part of ``Model``."""

    session: Session
    base_method: Method
    number: int
    delegated: bool
    sharded: bool
    had_empty_round: bool

    @property
    def options(self) -> Options: ...
    @property
    def factory(self) -> Factory: ...
    @property
    def engine(self) -> Engine: ...
    @property
    def method(self) -> Method: ...
    @property
    def uses_host(self) -> bool: ...
    @property
    def traits(self) -> Traits: ...
