"""Trainers with ``same_batch`` as users of 0.6.0 wrote them; see ``loop_programs.py``."""

import torch
import transformers
from forked_machines import main, require, run_job
from torch import nn

from gossip_hvd.torch.transformers import attach


class Segmentation(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.Sequential(nn.Conv2d(3, 3, 1), nn.BatchNorm2d(3))
        self.sizes = []

    def forward(self, images):
        self.sizes.append(len(images))
        self.layers.eval()  # frozen statistics
        return {"loss": nn.functional.cross_entropy(self.layers(images), images.argmax(1))}


def train(*, together, gpus):
    torch.manual_seed(0)
    data = [{"images": image} for image in torch.randn(24, 3, 4, 4)]
    settings = {"optim": "sgd", "learning_rate": 0.5, "save_strategy": "no", "num_train_epochs": 1}
    settings |= {"use_cpu": True, "report_to": [], "disable_tqdm": True}
    args = transformers.TrainingArguments(
        "saved", per_device_train_batch_size=2 // gpus, **settings
    )
    args._n_gpu = gpus  # Without GPUs, DataParallel calls the model as it is.
    trainer = transformers.Trainer(model := Segmentation(), args, train_dataset=data)
    if together:
        attach(trainer, method="allreduce", same_batch=True)
    trainer.train()
    return model


def compare(gpus, sizes=None):
    def machine(_):
        plain, job = (train(together=together, gpus=gpus) for together in (False, True))
        torch.testing.assert_close(job.state_dict(), plain.state_dict(), atol=2e-5, rtol=1e-4)
        assert sizes in (None, job.sizes), job.sizes

    require(run_job(machine), [0, 0])


def case_060_each_machine_has_one_image_for_batch_norm_and_never_two():
    compare(gpus=1, sizes=[1] * 12)


def case_060_data_parallel_trains_with_one_row_for_each_gpu():
    compare(gpus=2)


if __name__ == "__main__":
    main(globals())
