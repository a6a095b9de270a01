"""Environment variables: names, types and defaults; arguments take precedence over them."""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from gossip_hvd.addresses import read_address, read_addresses, read_listen_address
from gossip_hvd.errors import ConfigError, nearest, unknown
from gossip_hvd.methods.recipes import AUTO, BASELINE, RECIPE_NAMES
from gossip_hvd.methods.registry import ALIASES, METHODS, SPLIT
from gossip_hvd.quantities import read_rate, read_ratio, read_time
from gossip_hvd.topology import sites

PREFIX = "GOSSIP_HVD_"

LONGEST = 1e9
"""The longest time limit in seconds, thirty years; larger ones overflow in timers."""

SHORTEST_SECRET = 24

NEVER = ("never", "inf", "infinity", "none", "off")

OF_KUBERNETES = re.compile(r".*_(SERVICE_(HOST|PORT.*)|PORT(_\d+_.*)?)")
"""Variables that every pod gets for a service; ours by their prefix if it is named gossip-hvd."""


@dataclass(frozen=True)
class Variable:
    """One environment variable.

    Attributes:
        parse: makes the value from text; raises ValueError for text that is not valid.
        default: the value if neither argument nor environment gives one.
        expected: which values are valid, in words, for errors.
        meaning: what it sets, in one line.
        names: the valid values, if they are names.
        is_shared: whether all ranks must have the same value; otherwise each machine has its own.
        is_secret: whether its value must not be shown.
    """

    parse: Callable[[str], Any]
    default: Any
    expected: str
    meaning: str
    names: Collection[str] = ()
    is_shared: bool = True
    is_secret: bool = False


def _positive(text: str) -> int:
    value = int(text)
    if value < 1:
        raise ValueError(text)
    return value


def _count(text: str) -> int:
    value = int(text)
    if value < 0:
        raise ValueError(text)
    return value


def _job(text: str) -> int:
    """Return the 63-bit number that stands for a job's name in the header of every request."""
    if text.isdecimal() and int(text) < 1 << 63:
        return int(text)
    return int.from_bytes(hashlib.sha256(os.fsencode(text)).digest()[:8], "big") >> 1


def _secret(text: str) -> str:
    if len(text) < SHORTEST_SECRET:
        raise ValueError
    return text


def _seconds(text: str) -> float:
    value = read_time(text, "s")
    if not 0 < value <= LONGEST:
        raise ValueError(text)
    return value


def _seconds_or_never(text: str) -> float:
    return float("inf") if text.lower() in NEVER else _seconds(text)


def _speed(text: str) -> float | str:
    return "auto" if text.lower() == "auto" else read_ratio(text)


def _link(text: str) -> tuple[float, float]:
    """Bits per second, and the seconds of a round trip."""
    rate, _, trip = text.partition(",")
    found = read_rate(rate.strip()), read_time(trip.strip() or "0s")
    if not (1e3 <= found[0] <= 1e15 and 0 <= found[1] <= 10):
        raise ValueError(text)
    return found


def _folder(text: str) -> str:
    """No shell has read a value from a manifest or in quotes, so ~ and $HOME are expanded here."""
    return os.path.expanduser(os.path.expandvars(text))


def _name_of(known: Collection[str], **others: str) -> Callable[[str], str]:
    def parse(text: str) -> str:
        plain = text.lower().replace("-", "_")
        for name in (text, others.get(plain, plain)):
            if name in known:
                return name
        raise ValueError(text)

    return parse


SCOPES = ("auto", "node", "world")
LOSSES = ("abort", "continue")
SWITCH = ("on", "off")
OFFLOADS = ("auto", "always")
WHOLE_BATCHES = ("auto", "always", "never")
SHARES = ("balanced", "aligned")
DIVIDE_ROWS = ("tested", "always")
LEVELS = ("debug", "info", "warning", "error")

_switch = _name_of(SWITCH, **{"1": "on", "true": "on", "0": "off", "false": "off"})

VARIABLES: dict[str, Variable] = {
    "SCOPE": Variable(
        _name_of(SCOPES), "auto", "auto, node or world", "ranks that share one Horovod", SCOPES
    ),
    "NODE_SIZE": Variable(_positive, None, "a number of ranks", "ranks of a virtual node"),
    "SITES": Variable(
        sites.read,
        sites.AUTO,
        f"auto, none, or {sites.EXPECTED}",
        "which machines share an uplink, and so form one node",
    ),
    "EMULATE_LINK": Variable(
        _link,
        None,
        "a bandwidth, and perhaps a round trip of up to 10 s, such as 20mbit,40ms",
        "slows the link between nodes down, to try a slow link on one machine",
    ),
    "METHOD": Variable(
        _name_of((AUTO, BASELINE, *METHODS, SPLIT), **ALIASES),  # ``method_of`` refuses the last.
        None,
        f"one of {', '.join([AUTO, BASELINE, *sorted(METHODS)])}",
        "the method of a program that names none; baseline is plain Horovod or DDP",
        (AUTO, BASELINE, *METHODS, *ALIASES),
    ),
    "RECIPE": Variable(
        _name_of(RECIPE_NAMES),
        None,
        f"one of {', '.join(RECIPE_NAMES)}",
        "the recipe of a program that names none; auto lets the job choose timing and bits",
        RECIPE_NAMES,
    ),
    "CHOICE": Variable(
        str,
        None,
        "a name that a job has printed, such as five-levels",
        "what a job that would choose by trials takes without any",
    ),
    "LR_CORRECTION": Variable(
        lambda text: _switch(text) == "on",
        None,
        " or ".join(SWITCH),
        "lr_correction for a program that does not pass it; on gives steps all-reduce's length",
        SWITCH,
    ),
    "DRIFT_CORRECTION": Variable(
        lambda text: _switch(text) == "on",
        None,
        " or ".join(SWITCH),
        "drift_correction for a program that does not pass it; on keeps replicas closer together",
        SWITCH,
    ),
    "SEED": Variable(int, 0, "an integer", "seed of every random choice of peers"),
    "STALL_WARNING": Variable(
        _seconds, 60.0, "a number of seconds", "after how long a wait without progress is reported"
    ),
    "STALL_TIMEOUT": Variable(
        _seconds_or_never, 300.0, "a number of seconds, or never", "after how long it ends the job"
    ),
    "SHUTDOWN_TIMEOUT": Variable(
        _seconds_or_never,
        3600.0,
        "a number of seconds, or never",
        "how long a rank waits for one that is busy",
    ),
    "LOG": Variable(
        _name_of(LEVELS, trace="debug", warn="warning", critical="error", fatal="error"),
        None,
        f"one of {', '.join(LEVELS)}",
        "level of the logger gossip_hvd; warning hides the lines on what the job chooses",
        LEVELS,
    ),
    "CHECKS": Variable(
        _switch,
        "on",
        " or ".join(SWITCH),
        "whether ranks compare their weights, steps and hyperparameters, and warn",
        SWITCH,
    ),
    "IGNORE_VERSIONS": Variable(
        lambda text: tuple(text.lower().replace(",", " ").split()),
        None,
        "names of packages, separated by commas",
        "packages whose versions may differ between the machines",
        is_shared=False,
    ),
    "OFFLOAD": Variable(
        _name_of(OFFLOADS, **{"1": "always", "on": "always", "true": "always"}),
        "auto",
        " or ".join(OFFLOADS),
        "whether the method's arrays stay in host memory also when the GPU has room for them",
        OFFLOADS,
        is_shared=False,
    ),
    "WHOLE_BATCHES": Variable(
        _name_of(WHOLE_BATCHES, **{"1": "always", "on": "always", "0": "never", "off": "never"}),
        "auto",
        f"one of {', '.join(WHOLE_BATCHES)}",
        "whether same_batch may time a whole batch on this machine, where it divides the rows",
        WHOLE_BATCHES,
        is_shared=False,
    ),
    "DIVIDE_ROWS": Variable(
        _name_of(DIVIDE_ROWS),
        "tested",
        " or ".join(DIVIDE_ROWS),
        "whether a trainer with same_batch first tests that the rows of a batch can be divided",
        DIVIDE_ROWS,
    ),
    "SHARES": Variable(
        _name_of(SHARES),
        "balanced",
        " or ".join(SHARES),
        "whether same_batch balances the rows of a batch, or keeps shares even at any cost",
        SHARES,
    ),
    "OBSERVE": Variable(
        _folder, None, "a directory", "where ranks write what they spend their time on"
    ),
    "RECORD_DIR": Variable(
        _folder, None, "a directory", "where ranks write their last transfers when a job fails"
    ),
    "ON_NODE_LOSS": Variable(
        _name_of(LOSSES), "abort", " or ".join(LOSSES), "what follows if a node is lost", LOSSES
    ),
    "LOSS_PATIENCE": Variable(
        _seconds,
        5.0,
        "a number of seconds",
        "after how long a silent node is lost, at the earliest",
    ),
    "SPEED": Variable(
        _speed,
        None,
        "a positive number such as 0.5, 1/3 or 40%, or auto",
        "how fast this machine's ranks compute, beside 1 for the others; slower ones get less data",
        is_shared=False,
    ),
    "MEET": Variable(
        read_addresses,
        None,
        "host:port, such as a.example:29500, or several separated by commas",
        "where machines that start their own jobs meet",
        is_shared=False,
    ),
    "SECRET": Variable(
        _secret,
        None,
        f"at least {SHORTEST_SECRET} characters, as from `python -m gossip_hvd secret`",
        "authenticates the machines of a job, and encrypts the sockets between them",
        is_shared=False,  # The TLS handshake compares it.
        is_secret=True,
    ),
    "MACHINES": Variable(_positive, 2, "a number of machines", "how many meet before a job begins"),
    "LISTEN": Variable(
        read_listen_address,
        None,
        "a port, or address:port, such as 29500 or 127.0.0.1:29500",
        "where this machine listens",
        is_shared=False,
    ),
    "ANNOUNCE": Variable(
        read_address,
        None,
        "host:port, such as a.example:29500",
        "where other machines reach this one",
        is_shared=False,
    ),
    "MEET_TIMEOUT": Variable(
        _seconds_or_never,
        3600.0,
        "a number of seconds, or never",
        "how long a machine waits for the others",
        is_shared=False,
    ),
    "NODES": Variable(
        read_addresses,
        None,
        "host:port of each node, separated by commas",
        "where nodes that are jobs of their own listen; the command launch sets it",
        is_shared=False,
    ),
    "NODE_RANKS": Variable(
        lambda text: tuple(map(_positive, text.split(","))),
        None,
        "the number of ranks of each node, separated by commas",
        "the sizes of nodes that are sites; then GOSSIP_HVD_NODES lists every rank",
        is_shared=False,
    ),
    "NODE": Variable(
        _count, None, "a number from 0", "which of the nodes this is", is_shared=False
    ),
    "JOIN": Variable(
        read_addresses,
        None,
        "host:port of some nodes, separated by commas",
        "where the nodes of a running job listen that this node joins; the command launch sets it",
        is_shared=False,
    ),
    "RUN_DIR": Variable(
        str,
        None,
        "a directory",
        "where the command run keeps the options and the status of its job; it sets this itself",
        is_shared=False,
    ),
    "JOB": Variable(_job, 0, "a name or a number", "only machines with the same value meet"),
}


def setting(name: str, argument: Any = None, environ: Mapping[str, str] | None = None) -> Any:
    """The value of a setting: the argument, else the environment's value, else the default.

    Args:
        name: without the prefix, such as ``"SCOPE"``.
        argument: the value that the user gave in the program, or None.
        environ: instead of ``os.environ``.

    Raises:
        ConfigError: if the environment's text is not a valid value.
    """
    variable = VARIABLES[name]
    if argument is not None:
        return argument
    text = _text(name, environ)
    if not text:
        return variable.default
    try:
        return variable.parse(text)
    except ValueError as error:
        cause = f" In {error}" if isinstance(error, ConfigError) else ""
        shown = "..." if variable.is_secret else f"{text!r:.100}"
        raise ConfigError(
            f"{PREFIX}{name}={shown}: expected {variable.expected}"
            f"{nearest(text[:100], variable.names)}{cause} Correct or unset the environment "
            "variable."
        ) from None


def given(name: str, argument: Any = None) -> bool:
    """Whether an argument or the environment gives a setting's value."""
    return argument is not None or bool(_text(name))


def number_in(variable: str) -> int:
    """Return the number in a launcher's environment variable; 0 if there is none."""
    text = os.environ.get(variable, "").strip()
    return int(text) if text.isdecimal() else 0


def on_node_loss_setting(argument: str | None = None) -> str:
    """Return what follows the loss of a node; machines that meet by address survive by default."""
    if given("MEET") and not given("ON_NODE_LOSS", argument):
        return "continue"
    return str(setting("ON_NODE_LOSS", argument))


def shared_settings(*but: str) -> dict[str, object]:
    """Return the variables that ranks compare, by their full names."""
    names = (name for name, one in VARIABLES.items() if one.is_shared and name not in but)
    return {PREFIX + name: compared(name) for name in names}


def compared(name: str) -> object:
    """What ranks compare of a variable: its value, but a folder as it was typed."""
    with suppress(ConfigError):  # An argument may have taken its place.
        if VARIABLES[name].parse is not _folder:
            return setting(name)
    return _text(name) or None


def _text(name: str, environ: Mapping[str, str] | None = None) -> str:
    """A variable without the blanks and quotes that a file of variables leaves; empty if unset."""
    text = (os.environ if environ is None else environ).get(PREFIX + name, "").strip()
    return text[1:-1] if text[:1] + text[-1:] in ('""', "''") else text


def busy_limit() -> float:
    """Seconds for which a rank waits for another one that is alive and busy.

    Under a single launcher there is no limit by default, as with Horovod. If the user has given
    Horovod's own limit, being busy is no excuse.
    """
    if not given("STALL_TIMEOUT") and _seconds_of_horovod(os.environ, "SHUTDOWN_TIME_SECONDS"):
        return 0.0
    has_limit = given("SHUTDOWN_TIMEOUT") or given("MEET") or given("NODES")
    return float(setting("SHUTDOWN_TIMEOUT")) if has_limit else float("inf")


def stall_limits(environ: Mapping[str, str] | None = None) -> tuple[float, float]:
    """Seconds without progress after which a wait is reported, and after which it ends the job.

    They are the values of ``GOSSIP_HVD_STALL_WARNING`` and ``GOSSIP_HVD_STALL_TIMEOUT``. If one is
    not set, Horovod's variable for the same is used: ``HOROVOD_STALL_CHECK_TIME_SECONDS``,
    ``HOROVOD_STALL_SHUTDOWN_TIME_SECONDS`` (0: never), ``HOROVOD_STALL_CHECK_DISABLE`` (neither).

    Args:
        environ: instead of ``os.environ``.

    Returns:
        Both times in seconds; infinity means never.

    Raises:
        ConfigError: if a variable's text is not a number of seconds.
    """
    variables = os.environ if environ is None else environ
    disabled = _seconds_of_horovod(variables, "CHECK_DISABLE") or 0.0
    limits = []
    for name, horovods in (("STALL_WARNING", "CHECK_TIME"), ("STALL_TIMEOUT", "SHUTDOWN_TIME")):
        value = setting(name, environ=variables)
        seconds = _seconds_of_horovod(variables, f"{horovods}_SECONDS")
        if _text(name, variables):
            limits.append(value)
        elif disabled > 0:
            limits.append(float("inf"))
        elif seconds is None or (name == "STALL_WARNING" and seconds == 0):
            limits.append(value)
        else:
            limits.append(seconds or float("inf"))
    return limits[0], limits[1]


def _seconds_of_horovod(environ: Mapping[str, str], name: str) -> float | None:
    """The value of one of Horovod's stall variables; None if it is not set."""
    variable = f"HOROVOD_STALL_{name}"
    text = environ.get(variable, "").strip()
    if not text:
        return None
    if text.lower() in ("true", "false"):  # horovodrun's --no-stall-check sets this.
        return float(text.lower() == "true")
    try:
        seconds = float(text)
        if not 0 <= seconds <= LONGEST:
            raise ValueError(text)
    except ValueError:
        raise ConfigError(
            f"{variable}={text!r:.100}: expected a number of seconds; 0 for never. Correct or "
            "unset the environment variable."
        ) from None
    return seconds


def refuse_unknown(environ: Mapping[str, str] | None = None) -> None:
    """Raise if the environment has an unknown variable with our prefix; suggest the nearest one."""
    variables = os.environ if environ is None else environ
    for key in variables:
        if "KUBERNETES_SERVICE_HOST" in variables and OF_KUBERNETES.fullmatch(key):
            continue
        if key.startswith(PREFIX) and key[len(PREFIX) :] not in VARIABLES:
            raise unknown("environment variable", key, [PREFIX + name for name in VARIABLES])


def is_under_run() -> bool:
    """Return whether ``gossip_hvd run`` has started this program."""
    return setting("RUN_DIR") is not None
