"""Recipes: a method and a wire that were measured together, under one name.

``"auto"`` keeps the method, and leaves timing and wire to the job (``auto/``).

``"accurate"`` is for those who want all-reduce's result: all nodes step with one gradient, which
travels in a few bits. It is not gossip, and every step waits for all nodes.

``"decentralized"`` is the most accurate gossip that we found for as many bytes:

- The first rounds are all-reduce. What nodes lose by being apart then is not made up later.
- Three peers in 4 bits keep nodes much nearer than one peer in 16, with about as many bytes.
- Pull keeps each node's momentum from carrying it away.

``"sparse"`` is for the slowest links: ``sparse.py``, hidden behind the next step.

docs/reference/results.md has the results.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from gossip_hvd.errors import ConfigError, unknown
from gossip_hvd.methods.contract import Method
from gossip_hvd.methods.gossip import Gossip
from gossip_hvd.methods.pull import Pull
from gossip_hvd.methods.schedule import Schedule
from gossip_hvd.methods.sparse import Sparse


@dataclass(frozen=True)
class Recipe:
    """What a recipe chooses.

    Attributes:
        method: how nodes train together.
        wire_dtype: how values travel, unless the user says otherwise; None if the method decides.
        timing: unless the user says otherwise; None for the usual default.
    """

    method: str | Method
    wire_dtype: str | None = None
    timing: str | None = None


RECIPES = {
    "accurate": Recipe("rounded_allreduce"),
    "decentralized": Recipe(Schedule({0: "allreduce", 25: Pull(Gossip(peers=3))}), "int4"),
    "sparse": Recipe(Sparse(), timing="delayed"),
}

AUTO = "auto"

BASELINE = "baseline"
"""In place of a method: the all-reduce with which a job begins by default, and no other."""

RECIPE_NAMES = (AUTO, *RECIPES)
"""All values of the option ``recipe``."""


def take_recipe(method: str | Method | None, options: dict[str, Any]) -> str | Method | None:
    """Replace the option ``recipe`` by what it stands for.

    Args:
        method: what the user has given; None for nothing.
        options: the user's; loses ``recipe``, and gets its ``wire_dtype`` if it has none.

    Returns:
        The recipe's method; without a recipe or with ``"auto"``, ``method``.

    Raises:
        ConfigError: for an unknown recipe, or one beside a method or an option that it lacks.
    """
    name = options.pop("recipe", None)
    if name != "sparse" and (ratio := options.pop("compression_ratio", None)) is not None:
        raise ConfigError(f"compression_ratio={ratio!r} is an option of recipe='sparse' only.")
    if name is None or name == AUTO:
        return method
    if not isinstance(name, str) or name not in RECIPES:
        raise unknown("recipe", str(name), RECIPE_NAMES)
    if method is not None:
        raise ConfigError(
            f"recipe={name!r} beside method={method!r}: a recipe chooses the method; give one of "
            f"them. The recipe goes in place of method={method!r}."
        )
    recipe, wire = RECIPES[name], options.get("wire_dtype")
    if wire is None:
        options["wire_dtype"] = recipe.wire_dtype
    elif name == "accurate":
        raise ConfigError(
            f"recipe='accurate' with wire_dtype={wire!r}, which would change nothing: say how "
            "narrow its gradients are with the option bits, from 2 to 8."
        )
    elif name == "sparse":
        raise ConfigError(
            f"recipe='sparse' with wire_dtype={wire!r}, which would change nothing: its option "
            "compression_ratio says how many times fewer bytes it sends."
        )
    if recipe.timing and options.get("timing") is None:
        options["timing"] = recipe.timing
    if name == "sparse":
        own = {key: options.pop(key) for key in Sparse().options() if key in options}
        return Sparse(**{key: value for key, value in own.items() if value is not None})
    return recipe.method
