"""Compares the settings of the machines' trainers, and names those that differ.

Settings are of three kinds:

- Those that decide where machines wait for each other, such as the number of steps, are the *plan*
  of ``TrainingLoop.begin``. A difference in it is an error.
- Those that describe a machine, such as its paths and its GPUs, are neither sent nor compared.
- All others are compared here, also those that this file has never heard of. A seed for each
  machine may be intended, so a difference is a warning. But machines that average their gradients
  must make the same update of them, so there a difference in the optimizer's settings is an error.
"""

from __future__ import annotations

import dataclasses
import enum
import json
import os
import re
from argparse import Namespace
from collections.abc import Mapping, Sequence
from fnmatch import translate
from typing import Any

import numpy as np

from gossip_hvd.errors import ConfigError
from gossip_hvd.job.agreement import digest

OF_THE_MACHINE = {
    "its GPUs and processes": """
        device devices device_map gpu gpus *_gpu *_gpus gpu_* accelerator strategy *local_rank
        node_rank global_rank world_size num_nodes use_cpu no_cuda use_mps_device use_ipex tpu_*
        ddp_* fsdp* deepspeed* parallelism_config average_tokens_across_devices *vllm*""",
    "the precision and kernels that its GPUs have": """
        bf16* fp16* tf32 precision *dtype half_precision_backend attn_impl* *compile* *liger*
        foreach fused capturable""",
    "what fits into its memory": """
        *batch_size* *accumulat* steps_per_generation gradient_checkpointing* use_cache
        activation_checkpointing* *offload* max_memory low_cpu_mem_usage torch_empty_cache_steps""",
    "how it loads data": """
        *workers *num_proc *threads *pin_memory *prefetch_factor *multiprocessing_context""",
    "its logs and checkpoints": """
        logging_* log_level* log_on_each_node disable_tqdm report_to run_name project wandb*
        trackio* mlflow* swanlab* debug skip_memory_metrics *push_to_hub* hub_* save_total_limit
        save_on_each_node overwrite_* resume* *_version version""",
    "its paths and addresses": """
        *dir *dirs *folder *root *file *files *filename *paths path *_or_path *data_path
        *model_path *url *host hostname port *_port""",
    "its credentials": "token *hf_token *auth_token *access_token *api_token *key *secret* *passw*",
}
"""Patterns for the names of the settings in which machines may differ."""

OF_THE_UPDATE = re.compile(
    r"^(learning_rate|lr_scheduler|warmup_|weight_decay|adam_|optim|max_grad_norm|gradient_clip_"
    r"|the optimizers|the schedulers)"
)
"""Finds the names of the settings that turn a gradient into an update."""

PATH_PREFIXES = ("/", "~", "./", "../")

KEEP_OWN = "Each machine keeps its own. If that is not intended, stop the job and make them equal."

LONGEST_VALUE = 80
"""Characters; a longer value ends in its hash."""

MOST_NAMED = 12
"""So many differences are named with their values."""

MOST_ENTRIES = 200
"""A larger dictionary, such as one of class labels, is compared as one value."""

DEEPEST = 4
"""Levels of nested settings that are read."""

_MACHINE_NAME = re.compile("|".join(map(translate, " ".join(OF_THE_MACHINE.values()).split())))


def comparable(settings: Any, prefix: str = "") -> dict[str, str]:
    """Return those settings that do not describe the machine, as text.

    Args:
        settings: a mapping, a dataclass or a namespace.
        prefix: is put before each name.
    """
    found: dict[str, str] = {}
    for name, value in _shared_items(settings).items():
        found |= _flattened(f"{prefix}{name}", _plain(value, DEEPEST))
    return found


def require_same_update(settings: Mapping[str, Mapping[str, str]]) -> None:
    """Raise ConfigError if the machines would make different updates of the same gradient."""
    of_update = {
        machine: {name: value for name, value in own.items() if OF_THE_UPDATE.match(name)}
        for machine, own in settings.items()
    }
    if text := describe_differences(of_update, "They train one model, so make these equal."):
        raise ConfigError(text)


def describe_differences(settings: Mapping[str, Mapping[str, str]], advice: str = KEEP_OWN) -> str:
    """Return the text about the settings that differ; empty if none does.

    Args:
        settings: by the name of each machine, the result of ``comparable``. A setting that a
            machine lacks, for example with another version of a library, is no difference.
        advice: the end of the text.
    """
    lines = []
    for name in dict.fromkeys(name for of_machine in settings.values() for name in of_machine):
        first_with: dict[str, str] = {}  # by each value, the first machine that has it
        for machine, of_machine in settings.items():
            if name in of_machine:
                first_with.setdefault(of_machine[name], machine)
        if len(first_with) > 1:
            values = ", ".join(f"{value} on {machine}" for value, machine in first_with.items())
            lines.append(f"  {name}: {values}\n")
    if not lines:
        return ""
    if len(lines) > MOST_NAMED:
        lines[MOST_NAMED:] = [f"  and {len(lines) - MOST_NAMED} more\n"]
    return f"the machines train with different settings:\n{''.join(lines)}{advice}"


def _flattened(name: str, value: Any) -> dict[str, str]:
    """Return a value as text; a small dictionary as its keys, and each entry under its own name."""
    if isinstance(value, dict) and len(value) <= MOST_ENTRIES:
        found = _flattened(name, sorted(value))
        for key, entry in value.items():
            found |= _flattened(f"{name}.{key}", entry)
        return found
    text = json.dumps(value, sort_keys=True, ensure_ascii=False)
    if len(text) > LONGEST_VALUE:
        whole = digest([text.encode(errors="replace")])
        text = f"{text[:LONGEST_VALUE]}… (hash {whole[:8]})"
    return {name: text}


def _shared_items(settings: Any) -> dict[str, Any]:
    if dataclasses.is_dataclass(settings):
        names = [field.name for field in dataclasses.fields(settings)]
        settings = {name: getattr(settings, name, None) for name in names}
    elif isinstance(settings, Namespace):
        settings = vars(settings)
    return {
        f"{name}": value
        for name, value in settings.items()
        if not (_is_of_the_machine(f"{name}") or _is_path(value))
    }


def _is_of_the_machine(name: str) -> bool:
    return name.startswith("_") or bool(_MACHINE_NAME.match(name.lower()))


def _is_path(value: object) -> bool:
    if isinstance(value, str):
        return value.startswith(PATH_PREFIXES) or "://" in value
    return isinstance(value, os.PathLike)


def _plain(value: Any, depth: int) -> Any:
    """Return a value for JSON. An object stands for its class, since its text has an address."""
    if isinstance(value, enum.Enum):
        return _plain(value.value, depth)
    if _is_path(value):
        return "a path"
    if isinstance(value, float):  # Processors round differently what a program computes.
        rounded = float(f"{value:.9g}")
        return int(rounded) if rounded.is_integer() else rounded
    if value is None or isinstance(value, int | str):
        return value
    if isinstance(value, type):
        return value.__name__
    if depth and (isinstance(value, Mapping | Namespace) or dataclasses.is_dataclass(value)):
        return {name: _plain(one, depth - 1) for name, one in _shared_items(value).items()}
    if depth and isinstance(value, set | frozenset):
        return sorted((_plain(one, depth - 1) for one in value), key=str)
    if depth and isinstance(value, Sequence):
        return [_plain(one, depth - 1) for one in value]
    if isinstance(value, np.generic):
        return _plain(value.item(), 0)
    return type(value).__name__
