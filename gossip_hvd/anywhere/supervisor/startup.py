"""Runs as ``sitecustomize`` at the start of every Python that a command under ``run`` starts.

Most of these processes do not train: launchers, data loader workers, loggers, compilers. Some may
belong to another environment. So this file uses the standard library only, runs on old versions of
Python, and imports gossip_hvd only when a ``Trainer`` is made or an optimizer steps.
"""

import contextlib
import functools
import importlib
import importlib.machinery
import importlib.util
import json
import os
import sys
import time
from typing import Any, Callable, Dict, List  # noqa: UP035

NAME = "_gossip_hvd_startup"
"""Under this name the module stays in ``sys.modules``."""

ADAPTERS = "gossip_hvd.anywhere.trainers.automatic"

RUN_FOLDER = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))
"""Its files are those of ``anywhere/rendezvous/run_folder.py``."""

OF_LAUNCHERS = ("SignalException", "ChildFailedError", "CalledProcessError")
"""The exceptions with which launchers end after a signal, or after a rank's exit."""

SAME_FAILURE = 30.0
"""Seconds after an exception in which those of other processes count as its consequences."""

LONGEST_ERROR = 300
"""Characters."""

step_hooks: List[Any] = []  # noqa: UP006
"""The handle of the hook for all optimizers; attaching the first optimizer removes that hook."""

seeded: Dict[str, Callable[[int], object]] = {}  # noqa: UP006
"""By module, the ``seed`` function of those generators whose seed is still the job's."""


def _load(name: str) -> Any:
    if importlib.util.find_spec("gossip_hvd") is None:
        raise SystemExit(
            f"gossip_hvd: the program runs in {sys.executable}, where gossip_hvd is not installed. "
            "Install it in the program's own environment, and start `gossip_hvd run` from there."
        )
    return importlib.import_module(name)


def lightning_callbacks() -> Any:
    """Return what Lightning adds to each ``Trainer``; it finds this function by an entry point."""
    return _load(f"{ADAPTERS}.lightning").callbacks("lightning.pytorch")


def pytorch_lightning_callbacks() -> Any:
    """Return the same for Lightning's older package."""
    return _load(f"{ADAPTERS}.lightning").callbacks("pytorch_lightning")


def _watch_optimizers(torch: Any) -> None:
    """Let every step of an optimizer that is not attached reach our check."""
    module = sys.modules.get("torch.optim.optimizer")
    if module is not None and hasattr(module, "register_optimizer_step_pre_hook"):

        def before_step(optimizer: Any, *_: Any) -> None:
            _load(f"{ADAPTERS}.other_programs").before_step(optimizer)

        step_hooks.append(module.register_optimizer_step_pre_hook(before_step))


def _seed_and_watch_torch(seed: int, torch: Any) -> None:
    torch.manual_seed(seed)
    _watch_optimizers(torch)


def _seed(seed: int, module: Any) -> None:
    """Seed Python's or NumPy's generator, which cannot say later whether the program has too."""
    set_seed = seeded[module.__name__] = module.seed
    set_seed(seed)

    @functools.wraps(set_seed)
    def by_program(*args: Any, **kwargs: Any) -> Any:
        seeded.pop(module.__name__, None)
        return set_seed(*args, **kwargs)

    module.seed = by_program


def _seed_of_job() -> Any:
    """Return the seed by which all machines split their data alike; None for data of their own."""
    with contextlib.suppress(OSError), open(os.path.join(RUN_FOLDER, "task.json")) as file:
        task = json.load(file)
        return None if task["data"] == "own" else task.get("seed")


def _watch_keras(keras: Any) -> None:
    """Keras has no hook for all optimizers, so the method that they all call is wrapped."""
    base = getattr(getattr(keras, "optimizers", None), "Optimizer", None)
    name = "apply" if hasattr(base, "apply") else "apply_gradients"
    if (step := getattr(base, name, None)) is None:
        return

    @functools.wraps(step)
    def checked_step(*args: Any, **kwargs: Any) -> Any:
        if "gossip_hvd.tensorflow" not in sys.modules:
            _load("gossip_hvd.anywhere.supervisor.keras_programs").stop()
        return step(*args, **kwargs)

    setattr(base, name, checked_step)


def _patch_trainer(module: Any) -> None:
    """The one patch of transformers: each ``Trainer`` gets our adapter when it has been made."""
    make = module.Trainer.__init__

    @functools.wraps(make)
    def __init__(self: Any, *args: Any, **kwargs: Any) -> None:  # noqa: N807
        make(self, *args, **kwargs)
        _load(f"{ADAPTERS}.hugging_face").adopt(self)

    module.Trainer.__init__ = __init__


class _AfterImport:
    """A finder for ``sys.meta_path`` that calls a function when a module has been imported."""

    def __init__(self, actions: Dict[str, Callable[[Any], None]]) -> None:  # noqa: UP006
        self._actions = actions
        self._searching: List[str] = []  # noqa: UP006

    def find_spec(self, name: str, path: Any = None, target: Any = None) -> Any:
        if name not in self._actions or name in self._searching:
            return None
        self._searching.append(name)
        try:
            spec: Any = importlib.util.find_spec(name)
        finally:
            self._searching.remove(name)
        if (execute := getattr(getattr(spec, "loader", None), "exec_module", None)) is None:
            return spec

        def exec_module(module: Any) -> None:
            execute(module)
            if module.__name__ == name and name in self._actions:
                self._actions.pop(name)(module)

        spec.loader.exec_module = exec_module
        return spec


def _watch_uncaught_exceptions() -> None:
    """Tell ``run`` why the program has failed, and print no traceback after Ctrl-C."""
    before = sys.excepthook

    def excepthook(kind: Any, error: Any, trace: Any) -> None:
        was_interrupted = os.path.exists(os.path.join(RUN_FOLDER, "interrupted.json"))
        if was_interrupted and kind.__name__ in ("KeyboardInterrupt", *OF_LAUNCHERS):
            return
        with contextlib.suppress(Exception):
            _record_error(os.path.join(RUN_FOLDER, "error.json"), error)
        was_printed = getattr(error, "_gossip_hvd_printed", False)  # by ``failures/exits.py``
        if not (was_printed and before is sys.__excepthook__):
            before(kind, error, trace)

    sys.excepthook = excepthook


def _record_error(path: str, error: BaseException) -> None:
    if os.path.exists(path) and time.time() - os.path.getmtime(path) < SAME_FAILURE:
        return
    sentence = str(error).strip().partition("\n")[0].partition(". ")[0]
    text = f"{type(error).__name__}: {sentence}".rstrip(": .")
    with open(path, "w") as file:
        json.dump({"text": text[:LONGEST_ERROR], "time": time.time()}, file)


def _run_other_sitecustomize() -> None:
    """Import the ``sitecustomize`` that this one hides, under its own name."""
    here = os.path.dirname(os.path.abspath(__file__))
    others = [folder for folder in sys.path if os.path.abspath(folder) != here]
    spec = importlib.machinery.PathFinder.find_spec("sitecustomize", others)
    if spec is not None and spec.loader is not None:
        module = importlib.util.module_from_spec(spec)
        sys.modules["sitecustomize"] = module
        spec.loader.exec_module(module)


def _start() -> None:
    sys.modules[NAME] = sys.modules[__name__]
    actions: Dict[str, Callable[[Any], None]] = {  # noqa: UP006
        "torch": _watch_optimizers,
        "keras": _watch_keras,
        "transformers.trainer": _patch_trainer,
    }
    if (seed := _seed_of_job()) is not None:
        actions["random"] = actions["numpy.random"] = functools.partial(_seed, seed)
        actions["torch"] = functools.partial(_seed_and_watch_torch, seed)
    for name in [name for name in actions if sys.modules.get(name)]:  # by a .pth file
        actions.pop(name)(sys.modules[name])
    sys.meta_path.insert(0, _AfterImport(actions))
    _run_other_sitecustomize()
    _watch_uncaught_exceptions()


if __name__ == "sitecustomize":
    _start()
