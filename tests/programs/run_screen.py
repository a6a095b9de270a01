"""A trainer with a progress bar and a tracker, whose times for measuring and giving up are short.

Its first argument is ``transformers`` or ``lightning``. It ends at the step that is
written in the file ``last``.
"""

import functools
import sys
import time
from pathlib import Path

import torch

from gossip_hvd.anywhere.elastic import new_nodes
from gossip_hvd.auto.sampling import windows

windows.FIRST_WINDOWS = (0.3,)
windows.TIMED_SECONDS = 0.3
new_nodes.Pace = functools.partial(new_nodes.Pace, isolation=1.0)

torch.manual_seed(0)
DATA = [{"x": row} for row in torch.randn(20_000, 64)]

if sys.argv[1] == "transformers":
    import transformers

    class Net(torch.nn.Linear):
        def forward(self, x):
            time.sleep(0.1)
            return {"loss": super().forward(x).square().mean()}

    class Tracker(transformers.TrainerCallback):
        def on_log(self, args, state, control, logs, **_):
            with open("tracked", "a") as file:
                print(logs, file=file)

        def on_step_end(self, args, state, control, **_):
            if Path("last").exists() and state.global_step >= int(Path("last").read_text()):
                control.should_training_stop = True

    args = transformers.TrainingArguments(
        "out", save_strategy="no", logging_steps=5, use_cpu=True, report_to=[], disable_tqdm=False
    )
    trainer = transformers.Trainer(Net(64, 64), args, train_dataset=DATA)
    trainer.add_callback(Tracker())
    trainer.train()
else:
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.layer = torch.nn.Linear(64, 64)

        def training_step(self, batch, index):
            time.sleep(0.1)
            return self.layer(batch["x"]).square().mean()

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters())

    trainer = lightning.Trainer(max_epochs=1, default_root_dir="out", logger=False)
    trainer.fit(Module(), torch.utils.data.DataLoader(DATA, 8))
