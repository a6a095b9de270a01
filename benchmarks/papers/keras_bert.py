"""The pretrained BERT of ``benchmarks.studies.bert`` as a model of Keras, with the same weights."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import keras
import numpy as np
from keras import layers, ops

from benchmarks.papers.entrants import BERT_WEIGHTS
from benchmarks.race.keras_models import sleeping

TOKENS, HIDDEN = 32, slice(3, None, 6)
LAYERS, HEADS, EPSILON = 2, 2, 1e-12

Weights = Mapping[str, np.ndarray]


def _constant(values: np.ndarray) -> Any:
    return lambda shape, dtype=None: ops.convert_to_tensor(values, dtype)


class Embeddings(layers.Layer):  # type: ignore[misc]
    """Embeds tokens, and scores vectors against the same table."""

    def __init__(self, saved: Weights) -> None:
        super().__init__(name="embeddings")
        tables = (
            f"bert.embeddings.{kind}_embeddings.weight"
            for kind in ("word", "position", "token_type")
        )
        self.words, self.positions, self.types, self.bias = (
            self.add_weight(shape=saved[key].shape, initializer=_constant(saved[key]))
            for key in (*tables, "bias")
        )
        self.built = True

    def call(self, x: Any, *, scores: bool = False) -> Any:
        """Return the vectors of tokens, or with ``scores`` those of all tokens for vectors."""
        if scores:
            return ops.matmul(x, ops.transpose(self.words)) + self.bias
        return ops.take(self.words, x, axis=0) + self.positions[:TOKENS] + self.types[0]


def _dense(saved: Weights, key: str, activation: str | None = None) -> Any:
    kernel, bias = saved[f"{key}.weight"].T, saved[f"{key}.bias"]
    start = {"kernel_initializer": _constant(kernel), "bias_initializer": _constant(bias)}
    return layers.Dense(len(bias), activation, name=_name(key), **start)


def _norm(saved: Weights, key: str) -> Any:
    gamma, beta = (_constant(saved[f"{key}.LayerNorm.{kind}"]) for kind in ("weight", "bias"))
    start = {"gamma_initializer": gamma, "beta_initializer": beta}
    return layers.LayerNormalization(epsilon=EPSILON, name=f"{_name(key)}_norm", **start)


def _name(key: str) -> str:
    return key.removeprefix("bert.").removeprefix("encoder.").replace(".", "_")


def _attention(saved: Weights, key: str, x: Any) -> Any:
    queries, keys, values = (
        layers.Reshape((TOKENS, HEADS, -1))(_dense(saved, f"{key}.self.{kind}")(x))
        for kind in ("query", "key", "value")
    )
    scores = ops.einsum("bqhd,bkhd->bhqk", queries, keys) / queries.shape[-1] ** 0.5
    mixed = ops.einsum("bhqk,bkhd->bqhd", ops.softmax(scores), values)
    return _dense(saved, f"{key}.output.dense")(layers.Reshape((TOKENS, -1))(mixed))


def bert(sleep: Callable[[], None]) -> tuple[Any, Any]:
    """Return input and output; ``sleep`` is called in backward, at PyTorch's eight places."""
    saved, tokens = dict(np.load(BERT_WEIGHTS)), keras.Input((TOKENS,), dtype="int32")
    embeddings = Embeddings(saved)
    x = sleeping(sleep)(_norm(saved, "bert.embeddings")(embeddings(tokens)))
    for key in (f"bert.encoder.layer.{number}" for number in range(LAYERS)):
        attended = sleeping(sleep)(_attention(saved, f"{key}.attention", x))
        x = _norm(saved, f"{key}.attention.output")(x + attended)
        wide = sleeping(sleep)(_dense(saved, f"{key}.intermediate.dense", "gelu")(x))
        narrow = sleeping(sleep)(_dense(saved, f"{key}.output.dense")(wide))
        x = _norm(saved, f"{key}.output")(x + narrow)
    x = sleeping(sleep)(_dense(saved, "transform.dense", "gelu")(x[:, HIDDEN]))
    return tokens, embeddings(_norm(saved, "transform")(x), scores=True)
