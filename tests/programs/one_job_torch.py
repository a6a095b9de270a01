"""The model of the PyTorch programs of ``test_one_job.py``; see ``one_job.py``."""

import one_job as job
import torch

POINTS, TARGETS = torch.from_numpy(job.POINTS), torch.from_numpy(job.TARGETS)
DATA = [{"row": torch.tensor(row)} for row in range(job.ROWS)]


class Net(torch.nn.Module):
    """Notes the rows that it trains on. Its first layer is frozen, as a pretrained one might be."""

    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.base = torch.nn.Linear(8, 256).requires_grad_(False)
        torch.manual_seed(job.OPTIONS["seed"])
        self.head, self.rows = torch.nn.Linear(256, 1), []

    def forward(self, row):
        self.rows += row.tolist() if self.training else []
        return {"loss": (self.head(self.base(POINTS[row]) / 8) - TARGETS[row]).square().mean()}

    @torch.no_grad()
    def begins(self):
        job.begins(self.head(self.base(POINTS) / 8))

    def stepped(self, step, rate):
        rows, self.rows = self.rows, []
        job.stepped(step, rows, rate)

    def ends(self):
        job.ends(parameter.detach() for parameter in self.parameters())


def optimizer_and_schedule(net):
    optimizer = torch.optim.AdamW(net.head.parameters(), 1.0)
    return optimizer, torch.optim.lr_scheduler.LambdaLR(optimizer, job.rate_at)
