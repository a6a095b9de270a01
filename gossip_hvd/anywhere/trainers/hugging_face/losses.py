"""Tells from a trainer's classes how its loss combines a batch's rows, or lets it compute one."""

from __future__ import annotations

import copy
import inspect
from collections import defaultdict
from collections.abc import Callable
from typing import Any

from gossip_hvd.anywhere.data.division_test import Loss

MEAN_OVER_LABELS = (
    "ForCausalLM",
    "LMHeadModel",
    "ForMaskedLM",
    "ForConditionalGeneration",
    "Classification",
    "ForMultipleChoice",
)
"""The endings of transformers' models whose loss is a mean over the labels that are not ignored."""

KNOWN_TRAINERS = ("Trainer", "SFTTrainer", "DPOTrainer", "RewardTrainer", "GossipTrainer")
"""Those that take the model's loss, or a mean over the rows."""

KNOWN_LOSS_TYPES = {"nll", "chunked_nll", "dft", "sigmoid", "hinge", "ipo", "robust"}
"""Values of TRL's ``loss_type`` that combine no rows."""


def allows_dividing_rows(trainer: Any) -> bool:
    """Return whether the loss is known to be a mean over the rows or over their labels."""
    model = _model_of(trainer)
    if _own_methods(trainer, "compute_loss") or _own_methods(trainer, "training_step"):
        return False
    if getattr(trainer, "compute_loss_func", None) or not _is_of_transformers(model):
        return False
    kinds = getattr(trainer.args, "loss_type", None) or ()
    if not KNOWN_LOSS_TYPES.issuperset([kinds] if isinstance(kinds, str) else kinds):
        return False
    balances_experts = getattr(model.config, "output_router_logits", False)
    return type(model).__name__.endswith(MEAN_OVER_LABELS) and not balances_experts


def counts_labels(trainer: Any) -> bool:
    """Return whether a pass's loss is a mean over its labels, such as tokens, and not its rows."""
    for method in _own_methods(trainer, "compute_loss"):
        code = getattr(inspect.unwrap(method), "__code__", None)
        if code and not {"compute_loss", "loss"} & {*code.co_names, *code.co_consts}:
            return False  # It takes neither its base class's loss nor the model's.
    model = _model_of(trainer)
    if _is_of_transformers(model):
        return type(model).__name__.endswith(MEAN_OVER_LABELS)
    return bool(getattr(trainer, "model_accepts_loss_kwargs", False))


def loss_of(trainer: Any, count_items: Callable[[list[Any]], Any]) -> Loss:
    """Return the trainer's loss; ``count_items`` gives its ``num_items_in_batch``."""

    def of_batch(rows: Any, batch: Any, weight: float) -> Any:
        options = {}
        if (items := count_items([batch])) is not None:
            options["num_items_in_batch"] = weight * items  # as ``own_passes`` has them
        inputs = trainer._prepare_inputs(rows)
        attributes = {name: _copy_of(value) for name, value in vars(trainer).items()}
        attributes, trainer.__dict__ = vars(trainer), attributes  # It may count or collect metrics.
        try:
            with trainer.compute_loss_context_manager():
                return trainer.compute_loss(trainer.model, inputs, **options)
        finally:
            trainer.__dict__ = attributes

    return Loss(trainer.model, of_batch, bool(trainer.args.bf16 or trainer.args.fp16))


def _copy_of(value: Any) -> Any:
    """Copy nested lists and dictionaries, but not what they hold."""
    if type(value) is list:
        return [*value]
    if type(value) in (dict, defaultdict):
        value = copy.copy(value)
        value.update({key: _copy_of(one) for key, one in value.items()})
    return value


def _own_methods(trainer: Any, name: str) -> list[Any]:
    """Return the definitions of a method that are not those of a known trainer."""
    unknown = [
        kind
        for kind in type(trainer).__mro__
        if kind.__name__ not in KNOWN_TRAINERS
        or not kind.__module__.startswith(("transformers.", "trl.", "gossip_hvd."))
    ]
    return [vars(owner)[name] for owner in (trainer, *unknown) if name in vars(owner)]


def _model_of(trainer: Any) -> Any:
    model = getattr(trainer.model, "_orig_mod", trainer.model)  # of torch.compile
    return model.get_base_model() if hasattr(model, "get_base_model") else model  # of PEFT


def _is_of_transformers(model: Any) -> bool:
    return bool(type(model).forward.__module__.startswith("transformers."))
