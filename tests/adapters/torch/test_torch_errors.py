"""Wrong input causes the same clear error on every rank. The job can continue or end."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

import pytest
import torch
from academic import batch, mlp, plain, sgd, vector
from installed import needs
from rank import Rank
from ranks import ALONE, BOTH_SCOPES, Job, on_ranks

import gossip_hvd.torch as hvd

ODD_ONE = 2
"""The rank whose settings differ."""


def refused(me: Rank, make: Callable[[torch.nn.Module], Any]) -> str:
    """Check that all ranks get the same error; returns its text."""
    with pytest.raises(hvd.ConfigError) as caught:
        make(mlp())
    text = str(caught.value)
    assert me.gather(text) == [text] * me.size, "ranks got different errors"
    return text


DIFFERENT: dict[str, tuple[dict[str, Any], dict[str, Any], tuple[str, ...]]] = {
    # setting: (options of the other ranks, options of rank ODD_ONE, words of the error)
    "method": ({"method": "gossip"}, {"method": "crossover"}, ("method", "Gossip", "Crossover")),
    "peers": ({"peers": "fair"}, {"peers": "shift"}, ("method", "fair", "shift")),
    "topology": (
        {"method": "gossip", "topology": "ring"},
        {"method": "gossip", "topology": "one_peer_exponential"},
        ("method", "ring", "one_peer_exponential"),
    ),
    "seed": ({"seed": 4}, {"seed": 5}, ("the option seed", "seed=4", "seed=5")),
    "timing": ({"timing": "atc"}, {"timing": "awc"}, ("the option timing", "atc", "awc")),
    "wire_dtype": (
        {"wire_dtype": "float16"},
        {"wire_dtype": "bfloat16"},
        ("the option wire_dtype", "bfloat16", "float16"),
    ),
    "chunk_bytes": ({}, {"chunk_bytes": 128}, ("the option chunk_bytes", "chunk_bytes=128")),
    "segments": ({"segments": 2}, {"segments": "one"}, ("segments", "2", "one")),
    "passes": ({}, {"backward_passes_per_step": 2}, ("reduction", "2")),
    "compression": ({}, {"compression": hvd.Compression.fp16}, ("reduction", "FP16")),
    "groups": ({}, {"num_groups": 2}, ("reduction", "groups")),
    "op": ({}, {"op": hvd.Sum}, ("reduction", "op")),
}


@on_ranks(BOTH_SCOPES)
def test_settings_that_differ_are_named(me: Rank) -> None:
    for what, (common, odd, names) in DIFFERENT.items():
        options = odd if me.rank == ODD_ONE else common
        text = refused(
            me, lambda m, o=options: hvd.DistributedOptimizer(sgd(m), m.named_parameters(), **o)
        )
        for name in (*names, f"rank {ODD_ONE} and rank 0 differ", "DistributedOptimizer"):
            assert name in text, (what, name, text)


@on_ranks(BOTH_SCOPES)
def test_models_that_differ_are_named(me: Rank) -> None:
    def larger(model: torch.nn.Module) -> torch.nn.Module:
        model[2] = torch.nn.Linear(6, 4).double()
        return model

    def renamed(model: torch.nn.Module) -> torch.nn.Module:
        return torch.nn.Sequential(torch.nn.Identity(), *model)

    def frozen(model: torch.nn.Module) -> torch.nn.Module:
        model[0].weight.requires_grad_(False)
        return model

    def longer(model: torch.nn.Module) -> torch.nn.Module:
        return model.append(torch.nn.Linear(3, 3).double())

    cases = (
        (larger, ("parameter '2.weight'", "(4, 6)", "(3, 6)")),
        (lambda m: m.float(), ("parameter '0.weight'", "torch.float32", "torch.float64")),
        (renamed, ("parameter '0.weight'", "absent")),
        (frozen, ("parameter '0.weight'", "grad=False", "grad=True")),
        (longer, ("the number of parameters", "6", "4")),
    )
    for change, names in cases:
        model = change(mlp()) if me.rank == ODD_ONE else mlp()
        text = refused(
            me, lambda _, m=model: hvd.DistributedOptimizer(sgd(m), m.named_parameters())
        )
        for name in (*names, f"rank {ODD_ONE} and rank 0 differ"):
            assert name in text, (name, text)


@on_ranks(BOTH_SCOPES)
def test_parameters_that_differ_are_named_by_broadcast_parameters(me: Rank) -> None:
    model = torch.nn.Linear(5, 3 if me.rank == ODD_ONE else 2)
    text = refused(me, lambda _: hvd.broadcast_parameters(model.state_dict(), root_rank=0))
    for name in ("broadcast_parameters", "rank 2 and rank 0 differ", "(3,)", "(2,)"):
        assert name in text, text


@on_ranks([Job(4)], bare=True)
def test_settings_of_init_that_differ_are_named(me: Rank) -> None:
    cases: tuple[tuple[dict[str, Any], dict[str, Any], str], ...] = (
        ({"node_size": 1}, {"node_size": 2}, "node_size"),
        ({"horovod_scope": "node"}, {"horovod_scope": "world"}, "horovod_scope"),
    )
    for common, odd, name in cases:
        options = odd if me.rank == ODD_ONE else common
        text = refused(me, lambda _, o=options: hvd.init(**o))
        assert text.startswith("init: rank 2 and rank 0 differ in "), text
        assert name in text
    with pytest.MonkeyPatch.context() as patch:
        if me.rank == ODD_ONE:
            patch.setenv("GOSSIP_HVD_SEED", "7")
        text = refused(me, lambda _: hvd.init())
        assert "GOSSIP_HVD_SEED" in text
        assert "7" in text
    assert not hvd.is_initialized()
    hvd.init(node_size=2)
    assert hvd.nodes() == 2


@on_ranks([*ALONE, *BOTH_SCOPES])
def test_training_works_after_a_refusal(me: Rank) -> None:
    model = mlp()
    for wrong in ({"method": "crosover"}, {"segments": "block"}, {"peers": "fiar"}):
        with pytest.raises(hvd.ConfigError):
            hvd.DistributedOptimizer(sgd(model), model.named_parameters(), **wrong)
    optimizer = hvd.DistributedOptimizer(sgd(model), model.named_parameters())
    plain(model, optimizer, *batch(me.rank, 0, torch.float64, 5, 3))
    bits = me.gather(vector(model))
    assert all(torch.equal(bits[0], other) for other in bits)


UNKNOWN = (
    ({"method": "crosover"}, r"unknown method 'crosover'.*did you mean 'crossover'\?"),
    ({"method": "allredcue"}, r"did you mean 'allreduce'\?"),
    ({"peers": "fiar"}, r"unknown peers 'fiar'.*did you mean 'fair'\?"),
    ({"timing": "acw"}, r"unknown timing 'acw'.*did you mean 'awc'\?"),
    ({"wire_dtype": "bfloat"}, r"unknown wire_dtype 'bfloat'.*did you mean 'bfloat16'\?"),
    ({"method": "gossip", "topology": "rng"}, r"unknown topology 'rng'.*did you mean 'ring'\?"),
    ({"peer": "fair"}, r"unknown option of method 'crossover' 'peer'.*did you mean 'peers'\?"),
    ({"tming": "awc"}, r"unknown option.*'tming'.*did you mean 'timing'\?"),
    ({"method": "gossip", "peer": 2}, r"unknown option of method 'gossip' 'peer'"),
    ({"staleness": 1}, "only timing='awc'"),
    ({"timing": "awc", "staleness": -1}, "staleness is 0 or more"),
    ({"chunk_bytes": 1}, "expected a multiple of 64"),
    ({"method": "allreduce", "timing": "awc"}, "does not fit method 'allreduce'"),
    ({"op": hvd.Max}, "Average or Sum"),
)


@on_ranks([*ALONE, Job(2)])
def test_the_error_for_an_unknown_name_suggests_the_nearest(me: Rank) -> None:
    for options, text in UNKNOWN:
        model = mlp()
        with pytest.raises(hvd.ConfigError, match=text):
            hvd.DistributedOptimizer(sgd(model), model.named_parameters(), **options)


@on_ranks([Job(1)], bare=True)
def test_the_error_for_an_unknown_setting_of_init_suggests_the_nearest(me: Rank) -> None:
    for options, text in (
        ({"horovod_scope": "nod"}, r"unknown horovod_scope 'nod'.*did you mean 'node'\?"),
        ({"node_size": 0}, "node_size=0: expected 1 to 1"),
        ({"node_size": 5}, "node_size=5: expected 1 to 1"),
    ):
        with pytest.raises(hvd.ConfigError, match=text):
            hvd.init(**options)
    for name, value, text in (
        ("GOSSIP_HVD_SCOPE", "wrld", r"'wrld'.*did you mean 'world'\?"),
        ("GOSSIP_HVD_NODE_SIZE", "two", "GOSSIP_HVD_NODE_SIZE='two': expected a number of ranks"),
        ("GOSSIP_HVD_NODE_SIZE", "0", "GOSSIP_HVD_NODE_SIZE='0'"),
        ("GOSSIP_HVD_STALL_TIMEOUT", "-3", "expected a number of seconds"),
        ("GOSSIP_HVD_METOD", "gossip", r"GOSSIP_HVD_METOD.*did you mean 'GOSSIP_HVD_METHOD'\?"),
    ):
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv(name, value)
            with pytest.raises(hvd.ConfigError, match=text):
                hvd.init()
        assert not hvd.is_initialized()
    hvd.init()
    for name, value, text in (
        ("GOSSIP_HVD_METHOD", "crosover", r"did you mean 'crossover'\?"),
        ("GOSSIP_HVD_SEED", "x", "GOSSIP_HVD_SEED='x': expected an integer"),
    ):
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv(name, value)
            with pytest.raises(hvd.ConfigError, match=text):
                hvd.DistributedOptimizer(sgd(mlp()))


@on_ranks([*ALONE, Job(2)])
def test_arguments_that_horovod_refuses_are_refused(me: Rank) -> None:
    model = mlp()
    named = list(model.named_parameters())
    for arguments, text in (
        ({"named_parameters": [p for _, p in named]}, "sequence of tuples"),
        ({"named_parameters": [("same", p) for _, p in named]}, "duplicates: same"),
        ({"named_parameters": named[:-1]}, "were not named"),
        ({"backward_passes_per_step": 0}, "must be > 0"),
        ({"op": hvd.Sum, "gradient_predivide_factor": 2.0}, "not supported with op != Average"),
        ({"num_groups": -1}, "non-negative"),
    ):
        with pytest.raises(ValueError, match=text):
            hvd.DistributedOptimizer(sgd(model), **arguments)


@needs("torch", "2.1", "float8")
@on_ranks([Job(2)])
def test_parameters_that_cannot_be_averaged_are_named(me: Rank) -> None:
    with pytest.raises(hvd.ConfigError, match="no parameter of this optimizer can have"):
        hvd.DistributedOptimizer(torch.optim.SGD([torch.arange(3)], lr=0.1))
    model = torch.nn.Module()
    model.tiny = torch.nn.Parameter(torch.zeros(4, dtype=torch.float8_e4m3fn))
    with pytest.raises(hvd.ConfigError, match=r"'tiny' is torch\.float8_e4m3fn"):
        hvd.DistributedOptimizer(
            torch.optim.SGD(model.parameters(), lr=0.1), model.named_parameters()
        )


@needs("torch", "2.3", "a GradScaler for the CPU")
@on_ranks([Job(2)])
def test_changes_after_gradients_were_exchanged_are_refused(me: Rank) -> None:
    def wrapped(method: str, **options: Any) -> tuple[torch.Tensor, Any]:
        weight = torch.nn.Parameter(torch.ones(3))
        sgd = torch.optim.SGD([weight], lr=0.1, **options)
        more = {"payload": "gradients"} if method == "gossipgrad" else {}
        return weight, hvd.DistributedOptimizer(sgd, method=method, **more)

    with pytest.raises(hvd.ConfigError, match="maximize=True takes x \\+ γ g"):
        wrapped("decentlam", maximize=True)
    for method in ("decentlam", "gossipgrad"):
        weight, optimizer = wrapped(method)
        scaler = torch.amp.GradScaler("cpu", enabled=False)
        scaler.scale(weight.sum()).backward()
        scaler.step(optimizer)  # it is off, and changes nothing
        scaler = torch.amp.GradScaler("cpu")
        scaler.scale(weight.sum()).backward()
        with pytest.raises(hvd.ConfigError, match="GradScaler has scaled them"):
            scaler.step(optimizer)
    weight, optimizer = wrapped("decentlam")
    weight.sum().backward()
    optimizer.param_groups[0]["lr"] = 0.2
    with pytest.raises(hvd.ConfigError, match=r"it has changed between backward and step"):
        optimizer.step()


@on_ranks([Job(3, "auto", 2)])
def test_one_line_if_nodes_of_different_sizes_count_the_same(me: Rank) -> None:
    lines: list[str] = []
    handler = logging.Handler()
    handler.emit = lambda record: lines.append(record.getMessage())  # type: ignore[method-assign]
    logging.getLogger("gossip_hvd").addHandler(handler)
    try:
        for make in (torch.optim.SGD, torch.optim.Adam, torch.optim.Adam):
            hvd.DistributedOptimizer(make(mlp().parameters(), lr=0.1))
    finally:
        logging.getLogger("gossip_hvd").removeHandler(handler)
    found = [line for line in lines if "between 1 and 2 ranks" in line]
    assert len(found) == (me.rank == 0)
