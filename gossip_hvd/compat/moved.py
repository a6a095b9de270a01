"""Finds a module by the name that it had in an earlier release."""

from __future__ import annotations

import sys
import warnings
from importlib import import_module
from importlib.abc import Loader
from importlib.machinery import ModuleSpec
from types import ModuleType

DEPRECATED = {
    "node": "topology.nodes",
    "ranks": "job.ranks",
    "rounds": "methods.plan",
    "segments": "buffer.layout",
    "session": "job.session",
}
"""Old names that are forwarded with a warning."""

REPORT = "chart curves drawing measures page pairs report run spending times trace"
MPI = "implementations paths pump tuning"
ENGINE_FOLDERS = {
    "autotune": "processor round_timer",
    "flights": "flight flight_state spec timing stage backward gradient_copy "
    "gather late_sends shard_votes",
    "arithmetic": "chunks coders applying device_stage device_coder",
    "weights": "values method_arrays vectors deferred lead edits loads weight_changes "
    "merge consensus",
    "saving": "state state_v1 checking",
}

FEATURE_FOLDERS = {
    "batches": "job.shares job.step_division job.speed_meter job.machine_speeds job.sample_weight "
    "adapter.speeds adapter.step_planner",
    "loop": "adapter.job_logs adapter.trainer_settings",
    "terminal": "job.screen adapter.status adapter.status_lines adapter.totals",
}

JOINED = {
    "adapter.elastic": "joining_state",
    "analysis.measure.busy": "processors",
    "analysis.measure.links": "pairs findings",
    "analysis.simulation.prediction": "backward",
    "buffer.mixing": "loops",
    "collectives.named": "handle",
    "collectives.operations": "channel",
    "elastic.ballot": "encoding",
    "rendezvous.launching.hosts": "hostfile variables",
    "rendezvous.launching.launch": "node",
    "elastic.operations": "contributions following",
    "elastic.service": "silence",
    "engine.backward": "trust",
    "engine.chunks": "cells lane lowering widths",
    "engine.coders": "distances narrow outbox",
    "engine.applying": "finite merging",
    "engine.stage": "notes",
    "engine.values": "hooks reports",
    "failures.activity": "stack",
    "failures.record": "recording",
    "failures.step_agreement": "stop_agreement",
    "failures.watch": "limits",
    "job.agreement": "versions",
    "job.recovery": "commits",
    "job.environment": "binding",
    "job.horovod": "numbering",
    "methods.plan": "staleness timing",
    "tensorflow.basics": "process_sets rank_ops",
    "tensorflow.keras.callbacks.checkpoint": "fast_forward",
    "tensorflow.keras.distributed": "copies",
    "tensorflow.keras.elastic": "whole",
    "tensorflow.keras.weight_copies": "overwriting rehearsal",
    "tensorflow.operations.dispatch": "world members names tensors counting dense",
    "torch.basics": "timeline",
    "torch.elastic.state": "whole",
    "torch.operations.allreduce": "grouped_allreduce sparse_allreduce",
    "transport.estimator": "link",
    "transport.flows": "parcels",
    "transport.simulated": "faults",
}
"""Modules, and the former ones of the same folder that each has taken in."""

TORCH_FOLDERS = {
    ("training", "core.step"): "distributing events parameters predicted_step prediction "
    "projections ready shadows sharding torch_front weight_copies",
    ("training", "core.checks"): "checked_steps habits local_parameters masks mistakes observers "
    "rehearsal unit_rows",
    ("training", "core.reduction"): "ddp_reduction final_gradients gradients reducers reduction "
    "sparse",
    ("training", "core.device"): "cuda device_memory tensor_memory top_k",
    ("training", "core.hooks"): "callers modules outermost steps wrapped",
    ("training", "horovod_api"): "join",
    ("operations", "core.operations"): "backend barrier compat dtensors handles optimizer_state "
    "process_sets refused tensors values",
    ("operations", "horovod_api"): "allgather allreduce alltoall broadcast reducescatter",
    ("", "core.model"): "averaging broadcasting buffers checkpoint recalibration resuming saved",
    ("", "core.groups"): "mesh torchrun",
    ("", "core.hooks"): "compiler",
    ("", "horovod_api"): "basics for_keras",
    ("", "core.data"): "balanced",
    ("", "trainers"): "synced_layers",
}
"""A former folder below ``gossip_hvd.torch`` and today's, with the modules that have moved."""

MOVED = {
    **DEPRECATED,
    **{f"{new.rpartition('.')[0]}.{old}": new for new in JOINED for old in JOINED[new].split()},
    "adapter.checks.sampling": "adapter.sampling.samples",
    "adapter.constraints": "adapter.variables.training",
    "adapter.framework": "adapter.variables.framework",
    "adapter.names": "adapter.same_variables",
    "adapter.same_variables": "adapter.variables.comparison",
    "adapter.variables_front": "adapter.variables.front",
    "adapter.variables_overlap": "adapter.variables.overlap",
    "adapter.loop": "loop.training_loop",
    **{
        old: f"{folder}.{old.partition('.')[2]}"
        for folder, names in FEATURE_FOLDERS.items()
        for old in names.split()
    },
    "buffer.card": "buffer.device",
    "buffer.formats": "compression.floats",
    "buffer.residues": "compression.modulo",
    "buffer.rotated": "compression.rotated",
    "buffer.scaled": "compression.scaled",
    "engine.calendar": "engine.scheduler",
    "engine.flat_means": "engine.vectors",
    "engine.on_card": "engine.device_stage",
    "torch.training.card": "torch.training.device_memory",
    "engine.seat": "engine.rank_context",
    "analysis.costs.pace": "engine.pace",
    "costs.pace": "engine.pace",
    "engine.pace": "tuning.pace",
    "engine.choice": "tuning.step_time",
    "engine.tuner": "engine.autotune.tuner",
    "engine.autotune.link_tuner": "engine.autotune.tuner",
    "engine.autotune.method_tuner": "engine.autotune.tuner",
    "engine.gains": "tuning.forecast",
    "tuning.advice": "tuning.forecast",
    "tuning.link_policy": "tuning.policy",
    "engine.lateness": "tuning.stragglers",
    "engine.lateness_vote": "engine.autotune.votes",
    "methods.choices": "tuning.choices",
    **{
        f"engine.{name}": f"engine.{folder}.{name}"
        for folder, names in ENGINE_FOLDERS.items()
        for name in names.split()
    },
    "costs.units": "units",
    "draws": "seeded_random",
    "engine.notices": "engine.loop_checks",
    "failures.output": "messages.streams",
    "job.notices": "job.first_lines",
    "floors": "minimum_versions",
    "job.step_agreement": "failures.step_agreement",
    "kinds": "serialization.value_types",
    "plain": "serialization.json_values",
    "trees": "serialization.state_tree",
    "units": "quantities",
    "costs.": "analysis.costs.",
    "measure": "analysis.measure",
    "measure.": "analysis.measure.",
    "simulation": "analysis.simulation",
    "simulation.": "analysis.simulation.",
    "launching": "rendezvous.launching",
    "launching.": "rendezvous.launching.",
    "elastic.launching": "rendezvous.launching",
    "elastic.launching.": "rendezvous.launching.",
    "elastic.transport": "transport.sockets",
    "elastic.transport.": "transport.sockets.",
    "transport.sockets.sockets": "transport.sockets.links",
    "transport.sockets.witness": "transport.sockets.exit_notifier",
    "transport.connect": "transport.sockets.connect",
    "transport.server": "transport.sockets.server",
    "compat.saved_layout": "adapter.saved_layout",
    "compat.state_v1": "engine.state_v1",
    **{
        ".".join(filter(None, ("torch", old, name))): f"torch.{new}.{name}"
        for (old, new), names in TORCH_FOLDERS.items()
        for name in names.split()
    },
    "torch.api": "torch.horovod_api.names",
    "torch.core.checks.rehearsal": "torch.core.optimizers.dry_run",
    "torch.core.checks.step_responses": "torch.core.optimizers.step_responses",
    "torch.data": "torch.ddp.equal_data",
    "torch.ddp_selftest": "torch.selftests.with_ddp",
    "torch.ddp_wrappers": "torch.ddp.wrappers",
    "torch.elastic.process_group": "torch.core.groups.fault_tolerant",
    "torch.horovod_api.for_keras": "torch.keras_backend.framework",
    **{
        f"torch.horovod_api.keras_{name}": f"torch.keras_backend.{name}"
        for name in ("average", "overlap", "transfers")
    },
    "torch.operations": "torch.core.operations",
    "torch.selftest": "torch.selftests.with_horovod",
    "torch.strategy": "torch.trainers.lightning",
    "torch.training": "torch.core.step",
    "membership": "elastic",
    "membership.": "elastic.",
    **{f"observe.{name}": f"analysis.report.{name}" for name in REPORT.split()},
    **{f"transport.{name}": f"transport.mpi.{name}" for name in MPI.split()},
}
"""Old names below ``gossip_hvd`` and today's; one with a final dot stands for all its modules."""

KEEP = "Keep `horovod` in this import"
HOROVODS_OWN = {
    **dict.fromkeys(("common", "runner", "tensorflow.util"), f"{KEEP}."),
    **dict.fromkeys(
        ("tensorflow.gradient_aggregation", "tensorflow.gradient_aggregation_eager"),
        "Give DistributedOptimizer the argument backward_passes_per_step.",
    ),
    "tensorflow.data": f"{KEEP}, and call hvd.init(horovod_scope='world').",
}
"""Modules of Horovod that have no counterpart, and what to do instead."""


def todays_name(name: str) -> str | None:
    """The full name of the module that had this one; None if it has not moved."""
    package, _, old = name.partition(".")
    if package != "gossip_hvd":
        return None
    folder = next((key for key in MOVED if key.endswith(".") and old.startswith(key)), None)
    if old in MOVED:
        new = f"{package}.{MOVED[old]}"
    elif folder:
        new = f"{package}.{MOVED[folder]}{old.removeprefix(folder)}"
    else:
        return None
    return todays_name(new) or new  # A module may have moved more than once.


def todays(name: str) -> ModuleType:
    """The module that had this name. A warning points at the line that has asked for it."""
    new = todays_name(name) or name
    if name.partition(".")[2] in DEPRECATED:
        warnings.warn(f"{name} is {new} now.", DeprecationWarning, stacklevel=3)
    return import_module(new)


class OldNames(Loader):
    """For ``sys.meta_path``: an old name is the very module that it stands for, not a copy.

    It must come first there, or a moved package's modules would be loaded a second time.
    """

    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        """Answer for old names, and for those that only Horovod has."""
        package, _, rest = name.partition(".")
        lacking = package == "gossip_hvd" and rest in HOROVODS_OWN
        return ModuleSpec(name, self) if lacking or todays_name(name) else None

    def exec_module(self, module: ModuleType) -> None:
        """Put today's module in the place of the empty one that Python has made."""
        if remedy := HOROVODS_OWN.get(module.__name__.partition(".")[2]):
            raise ModuleNotFoundError(f"{module.__name__} does not exist. {remedy}")
        sys.modules[module.__name__] = todays(module.__name__)
