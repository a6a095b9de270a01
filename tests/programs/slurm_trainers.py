"""Learns one number with a trainer, and knows nothing of gossip_hvd; for Slurm's tests."""

import argparse
import os
import time

import torch

parser = argparse.ArgumentParser()
parser.add_argument("library", choices=("transformers", "lightning"))
parser.add_argument("--output", default=f"out/{os.environ['SLURM_NODEID']}")
parser.add_argument("--devices", type=int, default=1)
parser.add_argument("--until-requeued", action="store_true")
args = parser.parse_args()

STEPS = 100
torch.manual_seed(0)
DATA = [{"x": row} for row in torch.randn(10_000, 4)]
steps = []


def loss_of(output, step):
    steps.append(step)
    if step >= 5 and args.until_requeued and "SLURM_RESTART_COUNT" not in os.environ:
        print("waits for the signal", flush=True)
        time.sleep(1)
    return (output - 3).square().mean()


if args.library == "transformers":
    import transformers

    class Net(torch.nn.Linear):
        def forward(self, x):
            return {"loss": loss_of(super().forward(x), trainer.state.global_step)}

    layer = Net(4, 1)
    settings = transformers.TrainingArguments(
        args.output,
        max_steps=STEPS,
        optim="sgd",
        learning_rate=0.2,
        use_cpu=True,
        disable_tqdm=True,
    )
    trainer = transformers.Trainer(layer, settings, train_dataset=DATA)
    trainer.train()
else:
    import lightning

    class Module(lightning.LightningModule):
        def __init__(self, layer):
            super().__init__()
            self.layer = layer

        def training_step(self, batch, index):
            return loss_of(self.layer(batch["x"]), self.global_step)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    layer = torch.nn.Linear(4, 1)
    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=args.devices,
        max_steps=STEPS,
        default_root_dir=args.output,
        logger=False,
        enable_progress_bar=False,
    )
    trainer.fit(Module(layer), torch.utils.data.DataLoader(DATA, 8))
print(f"learned {layer.bias.item():.1f} from step {steps[0]}", flush=True)
