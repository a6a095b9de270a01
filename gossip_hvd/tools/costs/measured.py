"""The cluster in a file that ``python -m gossip_hvd bench --json`` has written."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path
from typing import Any

from gossip_hvd import json_values
from gossip_hvd.errors import ConfigError
from gossip_hvd.tools.costs.job import NODES, RANKS
from gossip_hvd.tools.costs.speeds import Speeds


@dataclass(frozen=True)
class Measured:
    """A cluster as it was measured.

    Attributes:
        nodes: the number of nodes; with sites, of their machines.
        ranks: the number of ranks of each.
        speeds: while all nodes exchange at the same time.
        sites: the machines of each site; empty on a flat network.

    Example:
        >>> from gossip_hvd.costs import Measured, Speeds
        >>> Measured(nodes=4, ranks=2, speeds=Speeds.of_link(10e9)).plain()["nodes"]
        4
    """

    nodes: int
    ranks: int
    speeds: Speeds
    sites: tuple[int, ...] = ()

    def plain(self) -> dict[str, Any]:
        """As values for JSON."""
        found = {"nodes": self.nodes, "ranks": self.ranks, "speeds": _plain(self.speeds)}
        return found | ({"sites": list(self.sites)} if self.sites else {})

    @classmethod
    def read(cls, path: Path) -> Measured:
        """The cluster in a file.

        Raises:
            ConfigError: if the file cannot be read, or is not one of ``bench --json``.
        """
        try:
            report = json_values.parsed(path.read_text(encoding="utf-8-sig"))
            cluster = json_values.entries(json_values.entries(report)["cluster"])
            nodes, speeds = json_values.whole(cluster["nodes"], 1, NODES), cluster["speeds"]
            sites = tuple(
                json_values.whole(n, 1, NODES) for n in json_values.items(cluster.get("sites", []))
            )
            if sites and sum(sites) != nodes:
                raise ValueError(f"its sites have {sum(sites)} machines, not {nodes}")
            site = _speeds(json_values.entries(speeds)["site"], None) if sites else None
            return cls(
                nodes, json_values.whole(cluster["ranks"], 1, RANKS), _speeds(speeds, site), sites
            )
        except UnicodeError:
            raise ConfigError(f"{path}: not text in UTF-8: {_EXPECTED}") from None
        except KeyError as error:
            raise ConfigError(f"{path}: there is no {error}: {_EXPECTED}") from None
        except (OSError, ValueError) as error:
            raise ConfigError(f"{path}: {error}: {_EXPECTED}") from None


_EXPECTED = "expected the output of `python -m gossip_hvd bench --json`."


_NUMBERS = ("bandwidth", "latency", "mixing")


def _plain(speeds: Speeds) -> dict[str, Any]:
    found = {name: getattr(speeds, name) for name in _NUMBERS}
    return found | ({"site": _plain(speeds.site)} if speeds.site else {})


def _speeds(found: Any, site: Speeds | None) -> Speeds:
    return Speeds(
        **{name: _positive(json_values.entries(found)[name]) for name in _NUMBERS}, site=site
    )


def _positive(value: Any) -> float:
    found = json_values.finite(value)
    if found <= 0:
        raise ValueError(f"{value} in place of a number above 0")
    return found
