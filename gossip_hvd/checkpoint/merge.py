"""Averages the states of all nodes, to restore a checkpoint in a job with other nodes.

    x̄ = Σ_i m_i x_i / n        with m_i the mass of node i, which is 1 except for push-sum

Every rank reads all files and adds in the same order in double precision, so all ranks get the same
bits. Numbers and integer tensors are those of the first rank. In a node of L ranks, each rank has
weight 1/L. If the nodes were sites, all ranks have equal weights. If files are missing, the weights
of the others are scaled to a sum of 1, and their ranks are numbered from 0.

Some values have no valid mean (``means``), and others mean something only together with them, as a
scale with its codes. So such a layer, or such an optimizer, is the first rank's as a whole. A
single vector of length 1 is the first rank's too, but the rest of its layer is averaged. The same
holds for buffers that are no running statistics, such as a codebook.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from typing import Any

from gossip_hvd import messages
from gossip_hvd.advice import name_of
from gossip_hvd.checkpoint.content import Tensor, parts, read
from gossip_hvd.checkpoint.folder import Reader
from gossip_hvd.checkpoint.job import Found
from gossip_hvd.checkpoint.means import DIRECTION, TensorMean, mean_of
from gossip_hvd.checkpoint.state_tree import unflatten
from gossip_hvd.checkpoint.value_types import COMMON, Kinds
from gossip_hvd.engine.saving.migration import holds_momentum
from gossip_hvd.errors import CheckpointError

Keys = tuple[str, ...]
"""The way from the root of a branch to one of its values."""

NAMED = 3
"""The most layers and optimizers that a warning names."""


class Merge:
    """All files of a checkpoint, open for reading until ``close``.

    Args:
        found: the checkpoint.
        kinds: how values that are not tensors were converted; see ``state_tree``.

    Raises:
        CheckpointError: if a file cannot be opened, or is damaged.
    """

    def __init__(self, found: Found, kinds: Kinds = COMMON) -> None:
        nodes = {i: ranks for i, ranks in enumerate(found.whole.writers) if i not in found.missing}
        self._has_sites, self._is_partial = bool(found.whole.machines), bool(found.missing)
        self._order = [rank for ranks in nodes.values() for rank in ranks]
        self._kinds = kinds
        self._unmerged: list[str] = []
        self._sizes = [len(ranks) for ranks in nodes.values()]
        with ExitStack() as opened:
            self._readers = []
            for node in nodes:
                reader = Reader(found.directory, found.whole.number, node)
                opened.callback(reader.close)
                self._readers.append(reader)
            self._ranks = [
                (node, *parts(reader, place))
                for node, reader in enumerate(self._readers)
                for place in range(self._sizes[node])
            ]
            self._opened = opened.pop_all()

    def has_key(self, where: Sequence[str], key: str) -> bool:
        """Whether this part of the first rank's state has the key, at any depth."""
        return any(key in keys for keys, _ in _leaves(_part(self._ranks[0][1], where)))

    def of_shard(self, index: int, node_size: int) -> Merge:
        """The same files with one rank of each node, for a model that is sharded inside nodes.

        Raises:
            CheckpointError: if the nodes that have saved had another number of ranks.
        """
        if set(self._sizes) != {node_size}:
            raise CheckpointError(
                f"nodes of {self._sizes} ranks have saved it, and the model is sharded over "
                f"{node_size}. Restore on nodes of as many ranks; to change that, call "
                f"{name_of('hvd.average_parameters')} and save the model with "
                "torch.distributed.checkpoint."
            )
        one = copy.copy(self)
        one._ranks, one._sizes = self._ranks[index::node_size], [1] * len(self._sizes)
        return one

    def plain(self, where: Sequence[str]) -> list[Any]:
        """A part of every rank's state, with None in place of tensors.

        Args:
            where: keys from the root of the state, such as ``["gossip"]``.
        """
        return [unflatten(_part(t, where), len(n), lambda _: None) for _, t, n in self._ranks]

    def first(self, where: Sequence[str], make: Callable[[Tensor], Any]) -> Any:
        """A part of the first rank's state.

        Args:
            where: keys from the root of the state.
            make: converts a tensor to the framework's type.
        """
        return self._state(where, {}, make)

    @property
    def ranks(self) -> int:
        """How many ranks have saved."""
        return len(self._ranks)

    def of_rank(self, rank: int, where: Sequence[str], make: Callable[[Tensor], Any]) -> Any:
        """A part of one rank's state; the other arguments are those of ``first``."""
        node, tree, names = self._ranks[self._order.index(sorted(self._order)[rank])]
        part = _part(tree, where)
        return unflatten(part, len(names), lambda i: make(self._read(node, names[i])), self._kinds)

    def differs(self, where: Sequence[str], but: Collection[str] = ()) -> bool:
        """Whether the ranks have saved different tensors in this part, under other keys."""
        if self._mismatch(where, but):
            return True
        means = self._means(where, [1.0] * self.ranks, but).values()
        return any(mean.averaged or mean.invalid for mean in means)

    def model(
        self,
        where: Sequence[str],
        masses: Sequence[float],
        make: Callable[[Tensor], Any],
        layer_of: Callable[[str], str],
        but: Collection[str] = (),
        buffers: Collection[str] = (),
    ) -> Any:
        """A model's state, averaged over the nodes layer by layer.

        Args:
            where: keys from the root of the state.
            masses: the mass of each rank's node; over the nodes, their sum is the number of nodes.
            make: converts a tensor to the framework's type.
            layer_of: the name of the layer to which a key of the model's state belongs.
            but: keys that are not averaged; they get the first rank's values.
            buffers: keys that are not known to have a mean; likewise, but ``warn`` names them.

        Raises:
            CheckpointError: if the nodes have different tensors there.
        """
        means = self._means(where, masses, but)
        layers: dict[str, dict[Keys, TensorMean]] = {}
        for keys, mean in means.items():
            name = layer_of(keys[0])
            if mean.invalid == DIRECTION:
                name = f"the directions in {name or 'the model itself'}"
            layers.setdefault(name, {})[keys] = mean
        for name, its in layers.items():
            if (why := _invalid(its)) and any(mean.averaged for mean in its.values()):
                self._unmerged.append(f"{name or 'the model itself'} ({why})")
                for keys in its:
                    del means[keys]
        for keys in [keys for keys, mean in means.items() if mean.averaged and keys[0] in buffers]:
            layer = layer_of(keys[0]) or "the model itself"
            self._unmerged.append(f"{layer} (the buffer {keys[0]} is no running statistic)")
            del means[keys]
        return self._state(where, means, make)

    def unlike(self, where: Sequence[str]) -> set[str]:
        """The keys of a branch whose tensors the ranks do not all have with one dtype and shape."""
        return {keys[0] for keys in self._odd(where)}

    def optimizer(self, where: Sequence[str], make: Callable[[Tensor], Any]) -> Any:
        """An optimizer's state: the mean if it is kept element by element, else the first rank's.

        Args:
            where: keys from the root of the state.
            make: converts a tensor to the framework's type.
        """
        means: dict[Keys, TensorMean] = {}
        why = self._mismatch(where) or self._other_numbers(where)
        if not why:
            means = self._means(where, [1.0] * len(self._ranks))
            why = _invalid(means) or _factored(means)
        if why:
            self._unmerged.append(f"{' '.join(where).strip()} ({why})")
        return self._state(where, {} if why else means, make)

    def warn(self, gossips: Iterable[Mapping[str, Any]] = ()) -> None:
        """Say what was not averaged, and why.

        Args:
            gossips: the saved states of the first rank's gossip.
        """
        if any(map(holds_momentum, gossips)):
            messages.warn(
                "stored momentum",
                "when this checkpoint was written, quasi_global kept its momentum outside of the "
                "optimizer, and a merge starts from the optimizer's own. To keep it, restore on "
                "the same nodes.",
            )
        if self._unmerged:
            more = len(self._unmerged) - NAMED
            messages.warn(
                "unmerged state",
                "the mean over the nodes would not be valid for "
                f"{', '.join(self._unmerged[:NAMED])}{f' and {more} more' if more > 0 else ''}. "
                "There every node starts from the values of rank 0.",
            )

    def close(self) -> None:
        """Close all files."""
        self._opened.close()

    def _tensors(
        self, where: Sequence[str], but: Collection[str] = ()
    ) -> Iterator[tuple[int, dict[Keys, str]]]:
        """For each rank its node, and the names that the tensors of a branch have in its file."""
        for node, tree, names in self._ranks:
            found = _numbered(_part(tree, where)).items()
            yield node, {keys: names[i] for i, keys in found if not (keys and keys[0] in but)}

    def _mismatch(self, where: Sequence[str], but: Collection[str] = ()) -> str:
        """Which tensor the ranks do not all have with one dtype and shape; empty if none."""
        odd = self._odd(where, but)
        return f"{'/'.join(min(odd))} is not of one dtype and shape on all nodes" if odd else ""

    def _odd(self, where: Sequence[str], but: Collection[str] = ()) -> list[Keys]:
        first, *others = (
            {(keys, self._readers[node].header.places[name].kind) for keys, name in names.items()}
            for node, names in self._tensors(where, but)
        )
        return [keys for theirs in others for keys, _ in first ^ theirs]

    def _other_numbers(self, where: Sequence[str]) -> str:
        """Which plain number of a parameter's state differs, such as a scale; empty if none."""
        first, *others = (
            {
                (keys, repr(value))
                for keys, value in _leaves(_part(tree, where))
                if isinstance(value, float) and "state" in keys and keys[-1] != "step"
            }
            for _, tree, _ in self._ranks
        )
        odd = [keys for theirs in others for keys, _ in first ^ theirs]
        return f"the number {'/'.join(min(odd))} differs" if odd else ""

    def _means(
        self, where: Sequence[str], masses: Sequence[float], but: Collection[str] = ()
    ) -> dict[Keys, TensorMean]:
        """The means of a branch's tensors; those that the ranks of a node share are read once."""
        if why := self._mismatch(where, but):
            raise CheckpointError(f"the nodes' {' '.join(where).strip()} cannot be merged: {why}.")
        weights: dict[Keys, dict[tuple[int, str], float]] = {}
        shares = [
            mass / (self.ranks if self._has_sites else self._sizes[node] * len(self._sizes))
            for (node, _, _), mass in zip(self._ranks, masses, strict=True)
        ]
        total = sum(shares) if self._is_partial else 1.0
        for (node, names), share in zip(self._tensors(where, but), shares, strict=True):
            weight = share / total
            for keys, name in names.items():
                its = weights.setdefault(keys, {})
                its[node, name] = its.get((node, name), 0.0) + weight
        return {
            keys: mean_of(self._read(*next(iter(its))), ((its[t], self._read(*t)) for t in its))
            for keys, its in weights.items()
        }

    def _state(
        self, where: Sequence[str], means: Mapping[Keys, TensorMean], make: Callable[[Tensor], Any]
    ) -> Any:
        """A part of the first rank's state, with these means in place of its tensors."""
        node, tree, names = self._ranks[0]
        part = _part(tree, where)
        known = {i: means[keys].tensor for i, keys in _numbered(part).items() if keys in means}
        return unflatten(
            part,
            len(names),
            lambda i: make(known.get(i) or self._read(node, names[i])),
            self._kinds,
        )

    def _read(self, node: int, name: str) -> Tensor:
        return read(self._readers[node], name)


def common_masses(gossip: Iterable[Iterable[Any]]) -> list[float]:
    """By old rank, the weight of its node in the mean, given the states of its gossips.

    Raises:
        CheckpointError: if a state is damaged, or the gossips disagree.
    """
    try:
        every = [{float(s["mass"]) for s in rank} or {1.0} for rank in gossip]
    except (AttributeError, KeyError, TypeError, ValueError):
        raise CheckpointError(
            "the saved state of the gossip has no weights of its nodes: it is damaged."
        ) from None
    if any(len(masses) != 1 for masses in every):
        raise CheckpointError(
            "several optimizers give the nodes different weights (method 'sgp'), so their models "
            "have no common mean: restore with as many nodes as before."
        )
    return [mass for masses in every for mass in masses]


def _invalid(means: Mapping[Keys, TensorMean]) -> str:
    """Why one of these means is not valid; empty if all are."""
    found = (f"{'/'.join(keys)} holds {m.invalid}" for keys, m in means.items() if m.invalid)
    return next(found, "")


def _factored(means: Mapping[Keys, TensorMean]) -> str:
    """Which parameter's state has scales, factors or bases; empty if none has.

    The mean of their product is not the product of their means. They are told by their shapes: what
    is kept element by element has one shape, and lies directly in the parameter's state.
    """
    forms: dict[Keys, tuple[int, tuple[int, ...]]] = {}
    for keys, mean in means.items():
        if mean.averaged and "state" in keys and keys[-1] != "step":
            parameter = keys[: keys.index("state") + 2]
            form = len(keys), mean.tensor.kind.shape
            if forms.setdefault(parameter, form) != form:
                return f"{'/'.join(parameter)} is not kept element by element"
    return ""


def _leaves(tree: Any, keys: Keys = ()) -> Iterator[tuple[Keys, Any]]:
    """The plain values of a checked tree, and ``{"tensor": number}`` for each tensor."""
    if not isinstance(tree, dict) or "tensor" in tree:
        yield keys, tree
        return
    ((kind, inner),) = tree.items()
    if kind not in ("dict", "list", "tuple"):
        yield from _leaves(inner, keys)
        return
    for key, value in inner if kind == "dict" else enumerate(inner):
        # The keys 1 and "1" must differ.
        name = repr(key) if isinstance(key, str) and key.isdecimal() else str(key)
        yield from _leaves(value, (*keys, name))


def _numbered(tree: Any) -> dict[int, Keys]:
    """Where each tensor of a tree is. Nodes may have the same keys in different orders."""
    return {value["tensor"]: keys for keys, value in _leaves(tree) if isinstance(value, dict)}


def _part(tree: Any, where: Sequence[str]) -> Any:
    """The branch of a tree at the end of these keys."""
    for key in where:
        pairs = tree.get("dict", ()) if isinstance(tree, dict) else ()
        found = [value for name, value in pairs if name == key]
        if len(found) != 1:
            raise CheckpointError(f"the saved state has no {key!r}.")
        tree = found[0]
    return tree
