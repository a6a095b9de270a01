"""Identifies the machine on which this process runs."""

from __future__ import annotations

from pathlib import Path


def boot_id() -> str:
    """Return a text that all processes of a machine share, also those in different containers."""
    return Path("/proc/sys/kernel/random/boot_id").read_text()
