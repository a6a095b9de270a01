"""Builds environments with other versions, one after the other, and tests this package in each.

    python3 tools/matrix.py                    all combinations and stacks
    python3 tools/matrix.py oldest floor       these
    python3 tools/matrix.py stacks --keep      all stacks; a later run uses them again
    python3 tools/matrix.py default --made .venv   test an environment that `make setup` has made
    python3 tools/matrix.py --table            print the tables of results

A *combination* is made by the steps of ``make setup``; its test is ``python -m gossip_hvd info
--check`` on two and on four ranks. A *stack* is modelled on a vendor's environment (``stacks.py``)
and used as its user would (``stack_trial.py``). Each is deleted after its test.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import sys
import time
from dataclasses import asdict, dataclass
from pathlib import Path

import stack_trial
import stacks
from console import SetupError

PROJECT = Path(__file__).resolve().parent.parent
FOLDER = PROJECT / "build" / "matrix"
RESULTS = FOLDER / "results.json"
RANKS = (2, 4)
SHOWN = ("torch", "tensorflow-cpu", "keras", "numpy", "mpi4py")


@dataclass(frozen=True)
class Combination:
    """One combination: Python, versions of packages, and how Horovod is built."""

    name: str
    python: str
    versions: str
    device: str = "auto"
    mpi: str = "wheel"


COMBINATIONS = (
    Combination("default", "3.11", "default"),
    Combination("default, Debian's MPI", "3.11", "default", mpi="system"),
    Combination("python-3.10", "3.10", "python-3.10", device="cpu"),
    Combination("oldest", "3.11", "oldest", device="cpu"),
    Combination("torch-2.12", "3.12", "torch-2.12", device="cpu"),
    Combination("torch-2.14", "3.11", "torch-2.14", device="cuda"),
    Combination("torch-2.15", "3.13", "torch-2.15", device="cuda"),
    Combination("newest", "3.14", "newest", device="cuda"),
)


@dataclass
class Result:
    """The result of one combination."""

    name: str
    date: str
    python: str
    packages: dict[str, str]
    mpi: str
    device: str
    minutes: float
    verdict: str


def main() -> int:
    """Test the combinations that the arguments name, and print the table."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("names", nargs="*", help="combinations and stacks; all by default")
    parser.add_argument("--table", action="store_true", help="print the table only")
    parser.add_argument("--keep", action="store_true", help="keep the environments")
    parser.add_argument("--made", type=Path, metavar="VENV", help="test this environment instead")
    add = parser.add_argument_group("for stacks").add_argument
    add("--folder", type=Path, default=FOLDER, help="where they are made; default: build/matrix")
    add("--tests", choices=("none", "few", "quick", "all"), default="few", help="default: few")
    add("--install", default="", metavar="WHAT", help="a wheel or a URL, in place of this checkout")
    given = parser.parse_args()
    known = {one.name: one for one in COMBINATIONS}
    names = [*known, *(one.name for one in stacks.STACKS), "stacks"]
    unknown = [name for name in given.names if name not in names]
    if unknown:
        parser.error(f"{unknown[0]!r} is none of: {'; '.join(names)}")
    if given.made and (len(given.names) != 1 or given.names[0] not in known):
        parser.error("--made VENV needs the name of one combination")
    wanted = [name for name in given.names or known if name in known]
    failed = try_stacks(given)
    if not wanted:
        return failed
    if not given.table:
        for name in wanted:
            one = known[name]
            result = test(one, given.made) if given.made else attempt(one, given.keep)
            remember(result)
            print(f"{name}: {result.verdict}", flush=True)
    results = read_results()
    print(table(results))
    return failed or int(any(one.verdict != "works" for one in results if one.name in wanted))


def try_stacks(given: argparse.Namespace) -> int:
    """Make and try the stacks that the arguments name, and print their table; 1 if one fails."""
    names = set(given.names or ["stacks"])
    trials = []
    for stack in (one for one in stacks.STACKS if names & {one.name, "stacks"}):
        file = given.folder / f"{stack.name}.json"
        if not given.table:
            try:
                environment = stacks.make(stack, given.folder)
            except SetupError as error:
                print(f"{stack.name}: {error}", flush=True)
                trial = stack_trial.Trial(stack.name, installed="not built", failed=["build"])
            else:
                source = os.path.abspath(what) if os.path.isfile(what := given.install) else what
                trial = stack_trial.try_out(stack, environment, given.tests, source)
                if not (given.keep or trial.failed):
                    shutil.rmtree(environment.folder)
            given.folder.mkdir(parents=True, exist_ok=True)
            file.write_text(json.dumps(asdict(trial), indent=2), encoding="utf-8")
        if file.exists():
            trials.append(stack_trial.Trial(**json.loads(file.read_text(encoding="utf-8"))))
    if trials:
        print(stack_trial.table(trials), end="\n\n")
    return int(any(one.failed for one in trials))


def attempt(one: Combination, keep: bool) -> Result:
    """Make one environment and test it."""
    print(f"\n=== {one.name}", flush=True)
    venv = FOLDER / one.name.replace(", ", "-").replace(" ", "-").replace("'", "")
    shutil.rmtree(venv, ignore_errors=True)
    FOLDER.mkdir(parents=True, exist_ok=True)
    started = time.monotonic()
    command = [sys.executable, f"{PROJECT / 'tools' / 'setup_env.py'}", "--venv", f"{venv}"]
    command += ["--python", f"python{one.python}", "--versions", one.versions]
    command += ["--device", one.device, "--mpi", one.mpi]
    made = subprocess.run(command, check=False)
    result = test(one, venv) if made.returncode == 0 else empty(one, "make setup failed")
    result.minutes = round((time.monotonic() - started) / 60, 1)
    if not keep:
        shutil.rmtree(venv, ignore_errors=True)
    return result


def empty(one: Combination, verdict: str) -> Result:
    """A result that knows no versions yet."""
    return Result(
        one.name, time.strftime("%Y-%m-%d"), one.python, {}, one.mpi, one.device, 0.0, verdict
    )


def test(one: Combination, venv: Path) -> Result:
    """Run the self-test in an environment."""
    FOLDER.mkdir(parents=True, exist_ok=True)
    result = empty(one, "")
    result.verdict = tried(venv.absolute(), result)
    return result


def tried(venv: Path, result: Result) -> str:
    """Run the self-test on each number of ranks; returns the result in a few words."""
    python, path = f"{venv / 'bin' / 'python'}", os.environ.get("PATH", os.defpath)
    variables = {**os.environ, "PATH": f"{venv / 'bin'}{os.pathsep}{path}"}
    failed: list[str] = []
    for ranks in RANKS:
        command = [python, "-m", "gossip_hvd", "info", "--json", "--check", "--ranks", f"{ranks}"]
        run = subprocess.run(
            command, check=False, capture_output=True, text=True, env=variables, cwd=FOLDER
        )
        try:
            said = json.loads(run.stdout)
        except ValueError:
            return f"info ended with {run.returncode}: {run.stderr.strip()[-300:]}"
        result.python, result.packages = said["python"], said["packages"]
        result.packages.setdefault("tensorflow-cpu", result.packages.get("tensorflow", ""))
        result.packages["torch"] = said["horovod"]["frameworks"]["pytorch"]["built"]
        result.mpi = said["mpi"]["library"].partition(",")[0]
        if "Debian" in said["mpi"]["library"]:
            result.mpi += ", Debian's"
        result.device = "NCCL" if said["horovod"]["nccl"] else "CPU"
        for finding in said["check"]:
            print(f"  {ranks} ranks: {finding['verdict']:5}{finding['name']}  {finding['words']}")
            if finding["verdict"] == "FAIL":
                failed.append(f"{ranks} ranks, {finding['name']}")
    return "works" if not failed else f"failed: {'; '.join(failed)}"


def read_results() -> list[Result]:
    """The saved results, one for each combination."""
    if not RESULTS.exists():
        return []
    return [Result(**row) for row in json.loads(RESULTS.read_text(encoding="utf-8"))]


def remember(result: Result) -> None:
    """Save a result in place of an older one of the same combination."""
    rows = [one for one in read_results() if one.name != result.name] + [result]
    order = {one.name: number for number, one in enumerate(COMBINATIONS)}
    rows.sort(key=lambda row: order.get(row.name, len(order)))
    RESULTS.write_text(json.dumps([asdict(row) for row in rows], indent=2), encoding="utf-8")


def table(results: list[Result]) -> str:
    """The results as a table in Markdown, including combinations that were not tried."""
    head = ["combination", "Python", *SHOWN, "MPI", "Horovod for", "date", "minutes", "result"]
    found = {one.name: one for one in results}
    rows = [head, ["---"] * len(head)]
    for one in COMBINATIONS:
        row = found.get(one.name)
        if row is None:
            rows.append([one.name, one.python, *[""] * (len(head) - 3), "not tried"])
            continue
        packages = [row.packages.get(name, "") for name in SHOWN]
        about = [row.mpi, row.device, row.date, f"{row.minutes or ''}", row.verdict]
        rows.append([row.name, row.python, *packages, *about])
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)


if __name__ == "__main__":
    sys.exit(main())
