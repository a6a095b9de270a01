"""Marks for tests that use what an old version of a framework does not have."""

from __future__ import annotations

import pytest

from gossip_hvd.minimum_versions import release, version_in_use


def has(package: str, version: str) -> bool:
    """Whether the package is installed in this version or a newer one."""
    return release(version_in_use(package)) >= release(version)


def is_exactly(package: str, version: str) -> bool:
    """Whether the package is installed in this minor version."""
    return release(version_in_use(package)) == release(version)


def needs(package: str, version: str, what: str) -> pytest.MarkDecorator:
    """Skip a test, also one ``on_ranks``, unless the package is at least of this version."""
    reason = f"{what} needs {package} {version}"
    return pytest.mark.skipif(not has(package, version), reason=reason)
