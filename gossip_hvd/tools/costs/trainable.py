"""Counts the weights that a model trains, from the headers of its safetensors files."""

from __future__ import annotations

import json
import math
import re
import struct
from collections.abc import Mapping, Sequence
from importlib import import_module
from pathlib import Path

from gossip_hvd.errors import ConfigError

Shapes = Mapping[str, Sequence[int]]
"""By the name of each tensor, its shape."""

LONGEST_HEADER = 100_000_000
"""Bytes; the limit of the format."""

NOT_LINEAR = re.compile(r"embed|lm_head|relative_attention_bias|\b(wte|wpe|shared|classifier)\b")
"""Matrices that LoRA leaves out unless they are named: embeddings and the output layer."""


def read_shapes(source: str) -> Shapes:
    """Return the tensors of a safetensors file, of a folder of them, or of a model on the hub.

    If the folder holds a PEFT adapter, only that counts. No weights are read or downloaded.

    Raises:
        ConfigError: if there is no such model, or it is in another format.
    """
    path = Path(source).expanduser()
    if not path.exists():
        return _shapes_on_the_hub(source)
    files = [path]
    if path.is_dir():
        files = sorted(path.glob("adapter_model*.safetensors"))
        files = files or sorted(path.glob("model*.safetensors")) or [*path.glob("*.safetensors")]
    if not files:
        raise ConfigError(f"{path} holds no .safetensors file. Give the size by --model-mb.")
    return {name: shape for file in files for name, shape in _shapes_in(file).items()}


def count_weights(shapes: Shapes, rank: int | None = None, targets: Sequence[str] = ()) -> int:
    """Return the number of all weights, or of those that LoRA adds.

    Args:
        shapes: of the model.
        rank: that of LoRA; None if all weights are trained.
        targets: the ends of the names of the layers that get LoRA; by default all linear layers.

    Raises:
        ConfigError: if a target names no layer.
    """
    if rank is None:
        return sum(math.prod(shape) for shape in shapes.values())
    layers = {
        name.removesuffix(".weight"): shape
        for name, shape in shapes.items()
        if len(shape) == 2 and name.endswith(".weight")
    }
    linear = {name for name in layers if not NOT_LINEAR.search(name)}
    chosen = set() if targets else linear
    for target in targets:
        if not (found := {name for name in layers if f".{name}".endswith(f".{target}")}):
            known = ", ".join(sorted({name.rpartition(".")[2] for name in linear}))
            raise ConfigError(f"the model has no layer {target!r}. Its linear layers are: {known}.")
        chosen |= found
    return sum(rank * sum(layers[name]) for name in chosen)


def _shapes_in(file: Path) -> Shapes:
    try:
        with file.open("rb") as stream:
            (length,) = struct.unpack("<Q", stream.read(8))
            header = json.loads(stream.read(length if length <= LONGEST_HEADER else 0))
        return {
            name: [int(size) for size in tensor["shape"]]
            for name, tensor in header.items()
            if name != "__metadata__" and not tensor["dtype"].startswith(("BOOL", "I64"))
        }
    except (struct.error, ValueError, LookupError, TypeError, AttributeError):
        raise ConfigError(f"{file} is no safetensors file. Give the size by --model-mb.") from None


def _shapes_on_the_hub(name: str) -> Shapes:
    missing = f"there is no file or folder {name}"
    if not re.fullmatch(r"\w[\w.-]*(/\w[\w.-]*)?", name) or name.endswith(".safetensors"):
        raise ConfigError(f"{missing}.")
    try:
        files = import_module("huggingface_hub").get_safetensors_metadata(name).files_metadata
    except ImportError:
        raise ConfigError(f"{missing}, and a model's name needs huggingface_hub.") from None
    except Exception as error:  # Its errors are those of several HTTP libraries.
        reason = f"{error}".strip().partition("\n")[0]
        raise ConfigError(f"{missing}, and the hub gives no such model: {reason}") from None
    return {key: one.shape for file in files.values() for key, one in file.tensors.items()}
