"""Gives the machines of ``forked_machines`` what ``run`` gives a program, without its imports."""

from __future__ import annotations

import hashlib
import os
import sys
from pathlib import Path

from forked_machines import run_job

from gossip_hvd.anywhere.rendezvous.run_folder import STOP, TASK, RunFolder, current_run
from gossip_hvd.anywhere.supervisor import startup
from gossip_hvd.anywhere.supervisor.injection import inject


def run_program(program, disks, **how):
    """Call ``program(machine)`` under ``run``; each machine works in its folder in ``disks``."""

    def under_run(machine):
        folder = RunFolder(Path("run").absolute())
        folder.path.mkdir()
        task = {"options": {"recipe": "sparse"}, "data": "auto", "fresh": False, "facts": {}}
        folder.write(TASK, task | {"typed options": {}, "pid": os.getpid()})
        os.environ.update(GOSSIP_HVD_RUN_DIR=f"{folder.path}", GOSSIP_HVD_SPEED="1")
        sys.path.append(inject(folder.path)["PYTHONPATH"].split(os.pathsep)[0])
        startup._run_other_sitecustomize = lambda: None
        startup.RUN_FOLDER = f"{folder.path}"
        startup._start()
        disk = Path(disks, os.environ["GOSSIP_HVD_NODE"])
        disk.mkdir(exist_ok=True)
        os.chdir(disk)
        program(machine)

    return run_job(under_run, **how)


def type_stop():
    """Do what ``gossip_hvd stop`` does on this machine."""
    current_run().write(STOP)


def digest(model):
    values = (tensor.detach().numpy().tobytes() for tensor in model.parameters())
    return hashlib.sha256(b"".join(values)).hexdigest()[:10]
