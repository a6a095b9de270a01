"""Runs the trial of some programs, prints a row for each, and fails if one has a fault."""

import argparse
import tempfile
from importlib.metadata import version
from pathlib import Path

from benchmarks.programs.programs import PROGRAMS
from benchmarks.programs.trial import try_program
from benchmarks.testbed import exit_on_sigterm

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("names", nargs="+", choices=PROGRAMS, help="they must be installed here")
parser.add_argument("--keep", type=Path, help="a new folder for the hosts' files and output")
parser.add_argument("--slower", type=float, default=3.0, help="multiplies all time limits")
given, faults = parser.parse_args(), []
exit_on_sigterm()
for name in given.names:
    program = PROGRAMS[name]
    with tempfile.TemporaryDirectory() as temporary:
        folder = (given.keep or Path(temporary)).absolute() / name
        found = try_program(program, folder, given.slower)
    print(
        f"{', '.join(f'{one} {version(one)}' for one in program.packages)}, over {found.network}: "
        f"the hosts have read {found.rows[0]} and {found.rows[1]} rows, {found.common_rows} in "
        f"common; same weights: {found.same_weights}; {found.steps_after_return} steps after the "
        f"return; loss {found.loss:.3f}, DDP's {found.ddp_loss:.3f}"
    )
    faults += [f"{name}: {fault}." for fault in found.faults]
raise SystemExit("\n".join(faults) or None)
