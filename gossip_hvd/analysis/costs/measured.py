"""The cluster in a file that ``python -m gossip_hvd bench --json`` has written."""

from __future__ import annotations

from dataclasses import asdict, dataclass, fields
from pathlib import Path
from typing import Any

from gossip_hvd import plain
from gossip_hvd.analysis.costs.job import NODES, RANKS
from gossip_hvd.analysis.costs.speeds import Speeds
from gossip_hvd.errors import ConfigError


@dataclass(frozen=True)
class Measured:
    """A cluster as it was measured.

    Attributes:
        nodes: the number of nodes.
        ranks: the number of ranks of each node.
        speeds: while all nodes exchange at the same time.

    Example:
        >>> from gossip_hvd.costs import Measured, Speeds
        >>> Measured(nodes=4, ranks=2, speeds=Speeds.of_link(10e9)).plain()["nodes"]
        4
    """

    nodes: int
    ranks: int
    speeds: Speeds

    def plain(self) -> dict[str, Any]:
        """As values for JSON."""
        return asdict(self)

    @classmethod
    def read(cls, path: Path) -> Measured:
        """The cluster in a file.

        Raises:
            ConfigError: if the file cannot be read, or is not one of ``bench --json``.
        """
        try:
            cluster = plain.entries(plain.entries(plain.parsed(path.read_bytes()))["cluster"])
            speeds = plain.entries(cluster["speeds"])
            return cls(
                plain.whole(cluster["nodes"], 1, NODES),
                plain.whole(cluster["ranks"], 1, RANKS),
                Speeds(**{f.name: _positive(speeds[f.name]) for f in fields(Speeds)}),
            )
        except KeyError as error:
            raise ConfigError(f"{path}: there is no {error}: {_EXPECTED}") from None
        except (OSError, ValueError) as error:
            raise ConfigError(f"{path}: {error}: {_EXPECTED}") from None


_EXPECTED = "expected the output of `python -m gossip_hvd bench --json`."


def _positive(value: Any) -> float:
    found = plain.finite(value)
    if found <= 0:
        raise ValueError(f"{value} in place of a number above 0")
    return found
