"""Under ``attach`` no message advises what only a script for Horovod can do."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

import gossip_hvd
from gossip_hvd.adapter.checks.replicas import began_apart, drifted
from gossip_hvd.advice import ATTACH_NAMES, advise_for_attach, name_of
from gossip_hvd.errors import ConfigError
from gossip_hvd.job.first_lines import one_node
from gossip_hvd.torch import ddp

PACKAGE = Path(gossip_hvd.__file__).parent
REACHED = (
    *("adapter/", "checkpoint/", "collectives/", "engine/", "failures/", "job/"),
    *("methods/", "observe/", "topology/", "transport/", "torch/core/"),
    *(
        "auto/guards/",
        "auto/sampling/",
        "auto/tuner.py",
        "auto/announcer.py",
    ),
    *(
        f"anywhere/{part}/"
        for part in ("data", "ddp", "elastic", "rendezvous", "sockets", "trainers")
    ),
)
ONLY_WITH_HOROVOD = (
    *("adapter/elastic.py", "adapter/subsets.py", "adapter/variables", "methods/support.py"),
    *("collectives/reductions.py", "job/direct_calls.py", "job/environment.py", "job/horovod.py"),
    *("job/batches/sample_weight.py", "job/scope.py", "torch/core/operations/process_sets.py"),
)
AFTER_OPTIONS_OF_HOROVOD = ("op=hvd.Sum", "method='allreduce' in horovod_scope='world'")
OF_HOROVOD = re.compile(r"(?<!\w)hvd\.|DistributedOptimizer|horovodrun -|horovod_scope=")
INSIDE_ONE_MACHINE = re.compile(r"torch\.distributed\.(all_reduce|broadcast|barrier)\w*\(")


@pytest.fixture
def attached() -> Iterator[None]:
    advise_for_attach(True)
    yield
    advise_for_attach(False)


def strings_under_attach(node: ast.AST) -> Iterator[str]:
    """The strings, other than docstrings, as ``name_of`` and ``either`` choose them."""
    called = getattr(node.func, "id", "") if isinstance(node, ast.Call) else ""
    if called == "name_of" and isinstance(node.args[0], ast.Constant):
        yield ATTACH_NAMES[node.args[0].value]
    elif isinstance(node, ast.Constant):
        yield from [node.value] if isinstance(node.value, str) else []
    elif not (isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)):
        for child in ast.iter_child_nodes(node):
            if not (called == "either" and getattr(child, "arg", "") == "horovod"):
                yield from strings_under_attach(child)


@pytest.fixture(scope="module")
def messages() -> list[tuple[str, str]]:
    """File and text of every string in the modules that a job under ``attach`` runs."""
    files = {f"{path.relative_to(PACKAGE)}": path for path in PACKAGE.rglob("*.py")}
    assert all(any(name.startswith(part) for name in files) for part in REACHED)
    return [
        (name, text)
        for name, path in files.items()
        if name.startswith(REACHED) and not name.startswith(ONLY_WITH_HOROVOD)
        for text in strings_under_attach(ast.parse(path.read_text()))
        if not text.startswith(AFTER_OPTIONS_OF_HOROVOD)
    ]


@pytest.mark.extended
def test_no_message_names_horovods_interface(messages: list[tuple[str, str]]) -> None:
    assert [(file, text) for file, text in messages if OF_HOROVOD.search(text)] == []


def test_no_message_advises_a_collective_of_one_machine(messages: list[tuple[str, str]]) -> None:
    assert [(file, text) for file, text in messages if INSIDE_ONE_MACHINE.search(text)] == []


def test_every_advised_name_exists(messages: list[tuple[str, str]]) -> None:
    texts = " ".join([*(text for _, text in messages), *ATTACH_NAMES.values()])
    advised = set(re.findall(r"(?<![\w./-])(ddp|gossip)\.(\w+)", texts))
    owners = {"ddp": ddp, "gossip": ddp.Attached}
    assert {(owner, name) for owner, name in advised if not hasattr(owners[owner], name)} == set()


def test_messages_follow_the_script(attached: None) -> None:
    assert name_of("hvd.node_mesh") == "ddp.node_mesh"
    assert "torchrun --nproc-per-node 4 your_script.py" in one_node(1)
    assert 'ddp.all_reduce(loss, op="mean")' in drifted(0, 1, "weight", 5)
    assert "ddp.broadcast(tensor)" in began_apart(0, 1, "weight")
    advise_for_attach(False)
    assert name_of("hvd.node_mesh") == "hvd.node_mesh"
    assert "hvd.allreduce(loss)" in drifted(0, 1, "weight", 5)


def test_a_users_own_text_is_not_rewritten(attached: None) -> None:
    assert f"{ConfigError('no parameter hvd.init')}" == "no parameter hvd.init"
