"""Tests of an adapter are collected only if its framework is installed."""

from __future__ import annotations

from importlib.util import find_spec

import pytest
from which_keras import KERAS_2

torch = find_spec("torch") is not None
tensorflow = find_spec("tensorflow") is not None

collect_ignore_glob = [
    *([] if torch else ["test_torch_*.py"]),
    *([] if tensorflow else ["test_keras_*.py", "test_tensorflow_*.py"]),
]


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "keras3: of a feature that Keras 2 does not have")
    config.addinivalue_line("markers", "keras2: of a feature that Keras 3 does not have")


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Leave out the tests of the other Keras; skipped ones would still join a shared launch."""

    def of_the_other(item: pytest.Item) -> bool:
        job = item.callspec.params.get("job") if hasattr(item, "callspec") else None
        on_torch = getattr(job, "adapter", None) == "keras-torch"
        marked = item.get_closest_marker("keras3" if KERAS_2 else "keras2") is not None
        return marked or (KERAS_2 and on_torch)

    config.hook.pytest_deselected(items=[item for item in items if of_the_other(item)])
    items[:] = [item for item in items if not of_the_other(item)]
