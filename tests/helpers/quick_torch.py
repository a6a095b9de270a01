"""Replaces PyTorch's compiler, so that programs that compile nothing start faster.

PyTorch imports its compiler when the first optimizer is created. This takes as long as the import
of PyTorch itself. So import this module first: it defines what optimizers and checkpointed layers
use of the compiler. It also leaves out what PyTorch knows about tensors without values, which only
the compiler needs.
"""

from __future__ import annotations

import sys
from contextlib import nullcontext
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any


def disable(function: Any = None, *_: Any, **__: Any) -> Any:
    """Does nothing, because these programs compile nothing. It also works as a decorator."""
    return function or disable


compiler = ModuleType("torch._dynamo")
compiler.disable = disable  # type: ignore[attr-defined]
compiler.graph_break = lambda: None  # type: ignore[attr-defined]
compiler.reset = lambda: None  # type: ignore[attr-defined]
compiler.trace_rules = SimpleNamespace(add=lambda _: None, clear_lru_cache=lambda: None)  # type: ignore[attr-defined]
compiler.skipfiles = compiler.trace_rules  # type: ignore[attr-defined]
compiler.eval_frame = SimpleNamespace(TorchPatcher=SimpleNamespace(patch=None))
compiler.compiled_autograd = SimpleNamespace(_disable=nullcontext)  # type: ignore[attr-defined]
compiler.config = SimpleNamespace(error_on_nested_fx_trace=False)  # type: ignore[attr-defined]
sys.modules.setdefault(compiler.__name__, compiler)
sys.modules.setdefault("torch._meta_registrations", ModuleType("torch._meta_registrations"))

# Programs import this module in the compiler's place; PyTorch 2.0 neither has nor needs it.
if not Path(find_spec("torch").origin).with_name("_prims").joinpath("rng_prims.py").exists():
    sys.modules["torch._prims.rng_prims"] = ModuleType("torch._prims.rng_prims")
