"""A plain loop that saves and loads by ``torch.save``, before ``attach``; see ``one_job.py``."""

from pathlib import Path

import one_job as job
import torch
from one_job_torch import DATA, Net, optimizer_and_schedule
from torch.utils.data import DataLoader

from benchmarks.gossiping import gossiping
from gossip_hvd.torch import ddp

net, file = Net(), Path("saved", "state.pt")
optimizer, schedule = optimizer_and_schedule(net)
parts = {"model": net, "optimizer": optimizer, "schedule": schedule}
saved = torch.load(file) if file.exists() else {"step": 0}
for name in saved.keys() & parts.keys():
    parts[name].load_state_dict(saved[name])

gossip = ddp.attach(net, optimizer, **gossiping(job.OPTIONS["gossip"]))
steps = gossip.steps(job.STEPS, saved["step"], schedule=schedule)
sampler = ddp.endless(ddp.DistributedSampler(DATA), skip=steps.start * job.BATCH)
net.begins()
for step, batch in zip(steps, DataLoader(DATA, job.BATCH, sampler=sampler), strict=False):
    optimizer.zero_grad()
    net(**batch)["loss"].backward()
    optimizer.step()
    net.stepped(step, schedule.get_last_lr()[0])
    schedule.step()
    if ddp.is_main_process():
        job.logs(step)
    if (step + 1) % job.SAVE_EVERY == 0:
        gossip.average_parameters()
        file.parent.mkdir(exist_ok=True)
        torch.save({"step": step + 1} | {n: one.state_dict() for n, one in parts.items()}, file)
    if steps.any(job.wants_to_stop()):
        break
gossip.average_parameters()
net.ends()
