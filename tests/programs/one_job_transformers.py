"""Hugging Face's ``Trainer``; see ``one_job.py``, and below for further options."""

from pathlib import Path

import one_job as job
import transformers
from one_job_torch import DATA, Net, optimizer_and_schedule

from benchmarks.gossiping import gossiping
from gossip_hvd.torch.transformers import attach


class Reporting(transformers.TrainerCallback):
    def on_train_begin(self, args, state, control, **_):
        self.tracker_runs = state.is_world_process_zero

    def on_step_begin(self, args, state, control, **_):
        if not hasattr(self, "rate"):
            net.begins()
        self.rate = optimizers[1].get_last_lr()[0]

    def on_step_end(self, args, state, control, **_):
        net.stepped(state.global_step - 1, self.rate)
        if state.is_world_process_zero:
            assert self.tracker_runs
            job.logs(state.global_step - 1)
        control.should_training_stop |= job.wants_to_stop()

    def on_log(self, args, state, control, logs, **_):
        if state.is_world_process_zero and "loss" in logs:
            job.say("loss", step=state.global_step, **logs)

    def on_save(self, args, state, control, **_):
        job.say("saved", step=state.global_step, tokens=state.num_input_tokens_seen)


class Trainer(transformers.Trainer):
    def compute_loss(self, *args, **kwargs):
        loss = super().compute_loss(*args, **kwargs)
        job.say("own loss", step=self.state.global_step, loss=loss.item())
        return loss

    def evaluation_loop(self, *args, **kwargs):
        """``scores`` are what this machine measures at its evaluations, as from sampled texts."""
        output = super().evaluation_loop(*args, **{**kwargs, "prediction_loss_only": True})
        output.metrics["eval_score"] = job.OPTIONS["scores"][self.state.global_step // 4 - 1]
        job.say("evaluated", step=self.state.global_step, head=net.head.weight.sum().item())
        return output

    def prediction_step(self, *_, **__):
        return None, None, None


net = Net()
net.main_input_name, optimizers = "row", optimizer_and_schedule(net)
callbacks = [Reporting()]
callbacks += [transformers.EarlyStoppingCallback(2)] * ("scores" in job.OPTIONS)
args = transformers.TrainingArguments(
    "saved",
    **{
        "max_steps": job.STEPS,
        "per_device_train_batch_size": job.BATCH,
        "gradient_accumulation_steps": job.OPTIONS["accumulation"],
        "save_steps": job.SAVE_EVERY,
        "logging_steps": 5,
        "include_num_input_tokens_seen": True,
        "use_cpu": True,
        "report_to": [],
        "disable_tqdm": True,
    }
    | job.OPTIONS.get("arguments", {}),
)
data = DATA[slice(*job.OPTIONS.get("rows", [None]))]
given = {"train_dataset": data, "eval_dataset": DATA[:2], "optimizers": optimizers}
trainer = attach(
    Trainer(net, args, callbacks=callbacks, **given), **gossiping(job.OPTIONS["gossip"])
)
trainer.train(job.OPTIONS.get("resume", any(Path("saved").glob("checkpoint-*"))))
job.say("best", checkpoint=trainer.state.best_model_checkpoint, head=net.head.weight.sum().item())
net.ends()
