"""Says what to do if a script imports a module that Horovod has and this package lacks."""

from __future__ import annotations

KEEP = "Keep `horovod` in this import"
REMEDIES = {
    **dict.fromkeys(("common", "runner", "tensorflow.util", "tensorflow.data"), f"{KEEP}."),
    **dict.fromkeys(
        ("tensorflow.gradient_aggregation", "tensorflow.gradient_aggregation_eager"),
        "Give DistributedOptimizer the argument backward_passes_per_step.",
    ),
}
"""By the module's name below ``horovod``."""


class HorovodOnlyFinder:
    """A finder for the end of ``sys.meta_path``, where Python asks about missing modules."""

    def find_spec(self, name: str, path: object, target: object = None) -> None:
        """Raise ``ModuleNotFoundError`` with the remedy, for the modules in ``REMEDIES``."""
        package, _, module = name.partition(".")
        if package == "gossip_hvd" and module in REMEDIES:
            raise ModuleNotFoundError(f"{name} does not exist. {REMEDIES[module]}")
