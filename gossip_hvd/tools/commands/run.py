"""``run``: trains an unchanged ``Trainer`` or Lightning program on several machines."""

from __future__ import annotations

import argparse
import ast
import os
import shlex
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from typing import Any

from gossip_hvd import messages
from gossip_hvd.adapter.options import (
    EngineOptions,
    choose,
    following_the_link,
    recipe_from_environment,
)
from gossip_hvd.anywhere.rendezvous.preflight import Checked, check_machines
from gossip_hvd.anywhere.rendezvous.run_folder import TASK, new_run_folder
from gossip_hvd.anywhere.sockets.channel import Endpoint
from gossip_hvd.anywhere.supervisor import secret
from gossip_hvd.anywhere.supervisor.command_check import require_command
from gossip_hvd.anywhere.supervisor.injection import inject
from gossip_hvd.anywhere.supervisor.other_machines import OtherMachines
from gossip_hvd.anywhere.supervisor.program import Supervisor
from gossip_hvd.errors import ConfigError, unknown
from gossip_hvd.job.environment import (
    SLURM_TASKS,
    require_room_for_slurm_tasks,
    several_ranks,
    variables,
)
from gossip_hvd.job.package_versions import PACKAGE_OF_FACT, installed_versions, override_advice
from gossip_hvd.methods import Sparse
from gossip_hvd.methods.recipes import RECIPE_NAMES
from gossip_hvd.quantities import read_time
from gossip_hvd.settings import PREFIX, VARIABLES, refuse_unknown, setting
from gossip_hvd.settings import given as is_set
from gossip_hvd.tools.commands.arguments import home_path, whole

NAME = "run"
HELP = "train an unchanged program on Hugging Face's Trainer or on Lightning on several machines"
EXAMPLE = "gossip_hvd run --meet a.example:40001 -- trl sft --config sft.yaml"

FLAGS_FOR_VARIABLES = ("meet", "machines", "listen", "announce", "speed")

FLAGS_FOR_OPTIONS = ("recipe", "method", "timing", "wire_dtype", "bits", "compression_ratio")

OF_ATTACH = ("segments", "weight_copies", "find_unused_parameters", "same_batch", "on_node_loss")
"""The options that only ``attach`` can check, since it knows the model."""


def add_arguments(parser: argparse.ArgumentParser) -> None:
    """Declare the command's arguments."""
    parser.usage = "gossip_hvd run --meet HOST:PORT [--same-batch] [OPTIONS] -- PROGRAM [ARGUMENTS]"
    _add_arguments_of_machines(parser.add_argument_group("the machines").add_argument)
    _add_arguments_of_training(parser.add_argument_group("the training").add_argument)
    _add_arguments_of_program(parser.add_argument_group("the program").add_argument)


def _add_arguments_of_machines(add: Callable[..., object]) -> None:
    add(
        "--meet",
        metavar="HOST:PORT",
        help="The machines meet at this address of one of them, which is the same in all commands.",
    )
    add("--machines", metavar="N", help="So many machines train together; the default is 2.")
    add(
        "--listen",
        metavar="PORT",
        help="This machine listens on this port, if the public one is forwarded to another number.",
    )
    add(
        "--announce",
        metavar="HOST:PORT",
        help="The others reach this machine at this address, if it differs from what they see.",
    )
    add(
        "--secret-file",
        type=home_path,
        metavar="FILE",
        help="This file holds the job's secret; without it, run makes one or asks for it.",
    )
    add(
        "--ignore-version",
        action="append",
        default=[],
        choices=[*PACKAGE_OF_FACT.values()],
        metavar="PACKAGE",
        help="The job starts although the machines have different versions of this package.",
    )


def _add_arguments_of_training(add: Callable[..., object]) -> None:
    add(
        "--same-batch",
        action="store_true",
        help="The job is the training that one machine would do, and the machines divide the rows "
        "of each step. Without it each machine keeps its batch, so the global batch grows.",
    )
    add(
        "--recipe",
        choices=RECIPE_NAMES,
        help="A recipe chooses what the machines exchange. By default they average gradients, in "
        "fewer bits if that pays. sparse sends least; --same-batch takes it on very slow links.",
    )
    add("--method", help="This method replaces the recipe; allreduce exchanges exact gradients.")
    add(
        "--timing",
        help="A step waits for its exchange (blocking), or overlaps it with the backward pass "
        "(backward) or the next step (delayed).",
    )
    add("--wire-dtype", metavar="DTYPE", help="Weights are sent in this type, such as int8.")
    add("--bits", type=whole(), help="The accurate recipe quantizes gradients to so many bits.")
    add(
        "--compression-ratio",
        type=_value,
        metavar="RATIO",
        help="The sparse recipe sends so many times fewer bytes than the weights have. The "
        "default, auto, follows the link; a number keeps a run repeatable.",
    )
    add(
        "--option",
        action="append",
        default=[],
        metavar="NAME=VALUE",
        help="This sets any other option of attach, such as staleness=1; it may be repeated.",
    )
    add(
        "--speed",
        metavar="RATIO",
        help="This machine has this speed relative to the others, such as 1/3, and gets that share "
        "of the samples.",
    )
    add(
        "--data",
        choices=("auto", "shared", "own"),
        default="auto",
        help="The machines divide one data set (shared), or each reads its own; by default they "
        "compare their data to find out.",
    )


def _add_arguments_of_program(add: Callable[..., object]) -> None:
    add(
        "--restart",
        type=whole(0),
        metavar="N",
        help="A program that fails is started again at most N times; by default 3 times, and only "
        "to rejoin a running job. Returns after a network outage are not counted. 0 turns all "
        "restarts off.",
    )
    add(
        "--fresh",
        action="store_true",
        help="Training begins anew, although the output folder holds an unfinished one.",
    )
    add(
        "--status-interval",
        type=_interval,
        default=60.0,
        metavar="SECONDS",
        help="The job's speed is printed at this interval; the default is 60, and 0 turns it off.",
    )
    add(
        "program",
        nargs=argparse.REMAINDER,
        help="After -- comes the command with which you train on one machine.",
    )


def run(given: argparse.Namespace) -> int:
    """Check the machines, run the program, and return its exit code."""
    program = _program(given)
    options = _options(given)
    with variables(_variables(given)), _exit_on_signals(), new_run_folder() as folder:
        _require_valid_variables()
        _require_one_per_machine()
        found = secret.find_secret(given.secret_file, _command_for_others(given, program))
        folder.write(TASK, _task(given, program, options))
        with variables({f"{PREFIX}SECRET": found.text, f"{PREFIX}RUN_DIR": f"{folder.path}"}):
            checked = _checked(found)
            folder.write(TASK, folder.read(TASK) | {"seed": checked.seed})
            environment = {**os.environ, **inject(folder.path)}
            messages.show(checked.sentence)
            if found.was_typed:
                secret.save(found.text)
            with closing(OtherMachines(checked.peers)) as others:
                return Supervisor(program, environment, folder, given.restart, others).run()


def _task(given: argparse.Namespace, program: list[str], options: dict[str, Any]) -> dict[str, Any]:
    """Return what the program's processes, ``status`` and ``stop`` need to know of this command."""
    return {
        "pid": os.getpid(),
        "meet": f"{Endpoint(*setting('MEET')[0])}",
        "program": program,
        "options": options,
        "typed options": _typed_options(given),
        "data": given.data,
        "fresh": given.fresh,
        "status interval": given.status_interval,
        "facts": _facts(given, options),
    }


def _checked(found: secret.Secret) -> Checked:
    """Check the machines; an error also names the options of this command that help."""
    try:
        return check_machines()
    except ConfigError as error:
        if f"{PREFIX}SECRET" in f"{error}":
            raise ConfigError(f"{error} This machine's secret is from {found.source}.") from None
        for fact in PACKAGE_OF_FACT:
            if f"{fact}:" in f"{error}":
                raise ConfigError(f"{error}{override_advice(fact)}") from None
        raise


def _program(given: argparse.Namespace) -> list[str]:
    words: list[str] = given.program[1:] if given.program[:1] == ["--"] else given.program
    if not words:
        raise ConfigError(f"run: give the command that trains after --, as in `{EXAMPLE}`.")
    require_command(words)
    return words


def _require_one_per_machine() -> None:
    require_room_for_slurm_tasks()
    if variable := several_ranks():
        how = " (srun --ntasks-per-node=1)" if variable == SLURM_TASKS else ""
        raise ConfigError(
            f"run: {variable} says that a launcher has started this command. Start it once on each "
            f"machine{how}, with the launcher after it: gossip_hvd run --meet … -- torchrun …"
        )


def _typed_options(given: argparse.Namespace) -> dict[str, Any]:
    """Return the options of ``attach`` that the command line names."""
    options = {name: v for name in FLAGS_FOR_OPTIONS if (v := getattr(given, name)) is not None}
    if given.same_batch:
        options["same_batch"] = True
    for text in given.option:
        name, equals, value = text.partition("=")
        if not equals:
            raise ConfigError(f"run --option {text}: expected NAME=VALUE, such as staleness=1.")
        options[name.strip().replace("-", "_")] = _value(value)
    return options


def _options(given: argparse.Namespace) -> dict[str, Any]:
    """Return the options of ``attach``, checked as far as that is possible without the model."""
    options = _typed_options(given)
    options |= recipe_from_environment(options.get("method"), options)
    is_named = options.keys() & {"recipe", "method", "wire_dtype"} or is_set("METHOD")
    if options.keys() & Sparse().options().keys() and not is_named:
        options = {"recipe": "sparse"} | options
    options = following_the_link(options)
    others = {name: v for name, v in options.items() if name not in (*OF_ATTACH, "method")}
    known = [*FLAGS_FOR_OPTIONS, *OF_ATTACH, *EngineOptions.names(), *Sparse().options()]
    if options.get("recipe") == "sparse" and (wrong := [n for n in options if n not in known]):
        raise unknown("option", wrong[0], {*known})
    try:
        choose(options.get("method"), dict(others))
    except TypeError as error:
        raise ConfigError(f"run: one of the options {others} has a wrong type: {error}.") from None
    return options


def _variables(given: argparse.Namespace) -> dict[str, str]:
    """Return the variables that the flags stand for."""
    flags = {name: v for name in FLAGS_FOR_VARIABLES if (v := getattr(given, name)) is not None}
    for name, text in flags.items():
        variable = VARIABLES[name.upper()]
        try:
            variable.parse(text.strip())
        except ValueError as error:
            cause = f" In {error}" if isinstance(error, ConfigError) else ""
            raise ConfigError(
                f"run --{name} {text}: expected {variable.expected}.{cause}"
            ) from None
    if given.ignore_version:
        ignored = setting("IGNORE_VERSIONS") or ()
        flags["ignore_versions"] = ",".join([*ignored, *given.ignore_version])
    return {PREFIX + name.upper(): text for name, text in flags.items()}


def _require_valid_variables() -> None:
    refuse_unknown()
    for name in VARIABLES:
        setting(name)
    if not setting("MEET"):
        raise ConfigError(
            "run: say where the machines meet, by --meet HOST:PORT. That is the address of one of "
            "them, with a TCP port that the others can reach."
        )


def _facts(given: argparse.Namespace, options: dict[str, Any]) -> dict[str, str]:
    """Return what must be equal on all machines."""
    chosen = ", ".join(f"{name}={value}" for name, value in sorted(options.items()))
    facts = {"the options of run": chosen or "none", "the option --data": given.data}
    return facts | installed_versions()


def _command_for_others(given: argparse.Namespace, program: list[str]) -> str:
    """Return this command without the flags that describe this machine."""
    words = ["--meet", os.environ[f"{PREFIX}MEET"]]
    if is_set("MACHINES"):
        words += ["--machines", f"{setting('MACHINES')}"]
    if given.same_batch:
        words.append("--same-batch")
    for name in (*FLAGS_FOR_OPTIONS, "option", "ignore_version", "restart", "data"):
        value = getattr(given, name)
        if value is not None and (name, value) != ("data", "auto"):
            for one in value if isinstance(value, list) else [value]:
                words += [f"--{name.replace('_', '-')}", f"{one}"]
    if given.fresh:
        words.append("--fresh")
    return shlex.join(["gossip_hvd", "run", *words, "--", *program])


def _value(text: str) -> object:
    """Read a number, a truth value or None; anything else stays text."""
    with suppress(ValueError, SyntaxError):
        value = ast.literal_eval(text.strip().capitalize())
        if value is None or isinstance(value, int | float):
            return value
    return text.strip()


def _interval(text: str) -> float:
    with suppress(ValueError):
        if (seconds := read_time(text, "s")) >= 0:
            return seconds
    raise argparse.ArgumentTypeError(f"{text!r:.50}: expected seconds, or a time such as 5min.")


@contextmanager
def _exit_on_signals() -> Iterator[None]:
    """Until the program runs, SIGTERM ends this command in a way that deletes its folder."""
    before = signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)
