"""Under ``attach`` no message advises what only a script for Horovod can do."""

from __future__ import annotations

import ast
import logging
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

import gossip_hvd
from gossip_hvd.advice import UNDER_ATTACH, advise_for_attach, for_this_job
from gossip_hvd.errors import ConfigError, StallError
from gossip_hvd.torch import ddp

PACKAGE = Path(gossip_hvd.__file__).parent
REACHED = (
    *("adapter", "checkpoint", "engine", "failures", "job", "methods", "observe", "topology"),
    *(
        *(f"torch/core/{name}" for name in ("step", "checks", "reduction", "device", "hooks")),
        "torch/core/operations/dtensors.py",
        "torch/core/groups/mesh.py",
        "torch/core/model/averaging.py",
    ),
    *(
        "torch/core/model/checkpoint.py",
        "torch/core/model/recalibration.py",
        "torch/core/groups/torchrun.py",
        "elastic/job.py",
    ),
)
ONLY_WITH_HOROVOD = (
    *("adapter/elastic.py", "adapter/variables", "job/direct_calls.py", "job/environment.py"),
    *("job/horovod.py", "job/sample_weight.py", "methods/support.py", "torch/horovod_api/join.py"),
    "adapter/saved_layout.py",
)
AFTER_OPTIONS_OF_HOROVOD = (
    "on_node_loss='continue' needs",
    "op=hvd.Sum",
    "method='allreduce' in horovod_scope='world'",
)
OF_HOROVOD = re.compile(r"(?<!\w)hvd\.|DistributedOptimizer|horovodrun -|horovod_scope=")


@pytest.fixture
def attached() -> Iterator[None]:
    advise_for_attach(True)
    yield
    advise_for_attach(False)


@pytest.fixture(scope="module")
def messages() -> list[str]:
    """The strings, other than docstrings, of the modules that a job under ``attach`` runs."""
    found = []
    for path in PACKAGE.rglob("*.py"):
        name = f"{path.relative_to(PACKAGE)}"
        if name.startswith(REACHED) and not name.startswith(ONLY_WITH_HOROVOD):
            nodes = list(ast.walk(ast.parse(path.read_text())))
            docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
            texts = (n.value for n in nodes if isinstance(n, ast.Constant) and n not in docstrings)
            found += [text for text in texts if isinstance(text, str)]
    return [text for text in found if not text.startswith(AFTER_OPTIONS_OF_HOROVOD)]


@pytest.mark.usefixtures("attached")
def test_every_message_names_only_what_attach_offers(messages: list[str]) -> None:
    rewritten = [for_this_job(text) for text in messages]
    assert [text for text in rewritten if OF_HOROVOD.search(text)] == []
    for owner, name in re.findall(r"(?<![\w./-])(ddp|gossip)\.(\w+)", " ".join(rewritten)):
        assert hasattr(ddp if owner == "ddp" else ddp.Attached, name), f"{owner}.{name}"


def test_every_replacement_is_needed(messages: list[str]) -> None:
    assert [one for one in UNDER_ATTACH if not any(re.search(one, m) for m in messages)] == []


@pytest.mark.usefixtures("attached")
def test_errors_and_warnings_are_rewritten(caplog: pytest.LogCaptureFixture) -> None:
    assert f"{ConfigError('use hvd.node_mesh()')}" == "use ddp.node_mesh()"
    assert f"{StallError('hvd.init')}" == "ddp.init"
    logging.getLogger("gossip_hvd").warning("call %s on 100 %% of ranks", "hvd.save_checkpoint")
    assert caplog.messages == ["call gossip.save_checkpoint on 100 % of ranks"]
    of_the_user = "'hvd.init.weight' in /runs/DistributedOptimizer"
    assert for_this_job(of_the_user) == of_the_user
    advise_for_attach(False)
    assert f"{ConfigError('use hvd.node_mesh()')}" == "use hvd.node_mesh()"
