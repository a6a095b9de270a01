"""A loop with Accelerate, which resumes by ``load_state``; see ``one_job.py``."""

from pathlib import Path

import one_job as job
from accelerate import Accelerator
from accelerate.tracking import GeneralTracker
from one_job_torch import DATA, Net, optimizer_and_schedule
from torch.utils.data import DataLoader

from benchmarks.gossiping import gossiping
from gossip_hvd.torch.accelerate import MachineSampler, attach, endless, prepare_divided


class Tracker(GeneralTracker):
    name, requires_logging_directory, tracker = "test", False, None

    def log(self, values, step=None):
        job.logs(step)


accelerator, net = Accelerator(cpu=True, log_with=Tracker()), Net()
if job.OPTIONS.get("divided"):
    loader = prepare_divided(accelerator, DataLoader(DATA, job.BATCH, shuffle=True))
else:
    loader = DataLoader(DATA, job.BATCH, sampler=MachineSampler(DATA))
model, optimizer, schedule, loader = accelerator.prepare(net, *optimizer_and_schedule(net), loader)
gossip = attach(accelerator, model, optimizer, **gossiping(job.OPTIONS["gossip"]))
accelerator.init_trackers("test")
if start := max((int(one.name) for one in Path("saved").glob("*")), default=0):
    accelerator.load_state(f"saved/{start}")

steps = gossip.steps(job.STEPS, start)
net.begins()
for step, batch in zip(steps, endless(loader, skip=steps.start), strict=False):
    optimizer.zero_grad()
    first, rest = batch["row"][:1], batch["row"][1:]
    with accelerator.no_sync(model):
        accelerator.backward(model(first)["loss"] / job.BATCH)
    accelerator.backward(model(rest)["loss"] * len(rest) / job.BATCH)
    optimizer.step()
    net.stepped(step, schedule.get_last_lr()[0])
    schedule.step()
    accelerator.log({}, step=step)
    if (step + 1) % job.SAVE_EVERY == 0:
        accelerator.save_state(f"saved/{step + 1}")  # Each machine saves its own replica.
    if steps.any(job.wants_to_stop()):
        break
gossip.average_parameters()
assert gossip.round <= step + 1, "a pass that only accumulates starts no round"
net.ends()
