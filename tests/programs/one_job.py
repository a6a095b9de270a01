"""What the programs of ``test_one_job.py`` share, whichever library runs their loop.

Each program trains on ``ROWS`` rows in batches of ``BATCH``, with a learning rate that falls. It
saves to the folder ``saved`` every ``SAVE_EVERY`` steps, and resumes from there if it can. Its
first argument is JSON, with any of the keys of ``OPTIONS``. It reports by the functions below.
"""

import hashlib
import json
import os
import signal
import sys
import time

import numpy as np

ROWS, SAVE_EVERY = 96, 8

OPTIONS = {
    "steps": 30,
    "batch": 4,
    "accumulation": 1,
    "killed at": None,  # this machine is killed after this step
    "signal": "SIGKILL",
    "stops after": None,  # this machine alone wants to stop, after so many steps of its own
    "pause": 0.0,  # seconds in every step
    "seed": 0,  # of the first weights
    "gossip": {"recipe": "sparse", "compression_ratio": 20},
} | json.loads(sys.argv[1])

STEPS, BATCH = OPTIONS["steps"], OPTIONS["batch"]
POINTS = np.random.RandomState(0).randn(ROWS, 8).astype(np.float32)
TARGETS = POINTS.sum(1, keepdims=True)

_steps = []


def say(kind, **values):
    os.write(1, f"\n@{kind} {json.dumps(values)}\n".encode())


def rate_at(step):
    return 0.02 / (1 + step / 10)


def loss_of(outputs):
    """The error on all rows."""
    return float(np.mean((np.asarray(outputs) - TARGETS) ** 2))


def begins(outputs):
    """Before the first step, with the model's outputs for ``POINTS``."""
    say("begin", loss=loss_of(outputs))


def stepped(step, rows, rate):
    """After a step, which is counted from 0, with its rows and its learning rate."""
    _steps.append(step)
    say("step", step=int(step), rows=[int(row) for row in rows], rate=float(rate))
    if step == OPTIONS["killed at"]:
        os.kill(os.getpid(), signal.Signals[OPTIONS["signal"]])
    time.sleep(OPTIONS["pause"])


def wants_to_stop():
    return OPTIONS["stops after"] is not None and len(_steps) >= OPTIONS["stops after"]


def logs(step):
    """Call it in every step on the rank that the library takes for the main process."""
    say("log", step=int(step))


def ends(weights):
    digest = hashlib.sha256(b"".join(np.asarray(one).tobytes() for one in weights))
    say("end", weights=digest.hexdigest()[:12])
