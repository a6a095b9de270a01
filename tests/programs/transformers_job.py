"""Hugging Face's Trainer on two nodes, with a small GPT-2: python transformers_job.py FOLDER.

Two nodes mix to the exact mean. So with plain SGD they must learn what one process learns from all
samples, and report its losses.
"""

from __future__ import annotations

import runpy
import sys
from pathlib import Path
from typing import Any

import pytest
import tokenizers
import torch
import transformers
from installed import has
from torch.nn.utils import parameters_to_vector
from transformers.trainer_pt_utils import distributed_concat

import gossip_hvd.torch as hvd
from gossip_hvd.errors import ConfigError
from gossip_hvd.torch.transformers import GossipCallback, Trainer, TrainingArguments

FOLDER = Path(sys.argv[1])
STEPS, RATE = 3, 0.1
TOKENS = torch.randint(16, (8, 6), generator=torch.Generator().manual_seed(0))
LABELS = TOKENS.masked_fill(torch.arange(6) > torch.arange(1, 9)[:, None], -100)  # uneven lengths
LABELS[:, 0] = -100  # Nothing predicts the first token, yet the trainer would count it.
if not has("transformers", "5.0"):  # Its loss is a mean over batches, not over tokens.
    LABELS = TOKENS
SAMPLES = [{"input_ids": x, "labels": y} for x, y in zip(TOKENS, LABELS, strict=True)]


def gpt2(seed: int) -> Any:
    torch.manual_seed(seed)
    sizes = {"vocab_size": 16, "n_positions": 8, "n_embd": 16, "n_layer": 1, "n_head": 2}
    zeros = ("resid_pdrop", "embd_pdrop", "attn_pdrop", "bos_token_id", "eos_token_id")
    return transformers.GPT2LMHeadModel(transformers.GPT2Config(**sizes, **dict.fromkeys(zeros, 0)))


def weights(model: Any) -> torch.Tensor:
    return parameters_to_vector(model.parameters()).detach()


def trainer_of(name: str, timing: str = "atc", **more: Any) -> Trainer:
    """A trainer whose every step takes all samples: two batches of two on each rank."""
    args = TrainingArguments(
        f"{FOLDER / name}",
        max_steps=STEPS,
        per_device_train_batch_size=2,
        gradient_accumulation_steps=2,
        optim="sgd",
        learning_rate=RATE,
        lr_scheduler_type="constant",
        max_grad_norm=0,
        logging_steps=2,
        save_steps=2,
        use_cpu=True,
        disable_tqdm=True,
        **more,
    )
    gossip = {"method": "crossover", "timing": timing}
    return Trainer(gpt2(hvd.rank()), args, None, SAMPLES, SAMPLES, gossip=gossip)


def learns_and_resumes_as_one_process() -> None:
    alone, losses = gpt2(0), []
    sgd = torch.optim.SGD(alone.parameters(), RATE)
    for _ in range(STEPS):
        sgd.zero_grad()
        loss = alone(TOKENS, labels=LABELS).loss
        loss.backward()
        sgd.step()
        losses.append(loss.item())

    trainer = trainer_of("plain")
    assert "eval_model_preparation_time" in trainer.evaluate() or not has("transformers", "4.44")
    assert "eval_model_preparation_time" not in trainer.evaluate()
    assert trainer.train().training_loss == pytest.approx(sum(losses) / STEPS, rel=1e-5)
    assert trainer.state.log_history[0]["loss"] == pytest.approx(sum(losses[:2]) / 2, rel=1e-4)
    assert trainer.state.total_flos == STEPS * trainer.floating_point_ops({"input_ids": TOKENS})
    predicted = torch.from_numpy(trainer.predict(SAMPLES[:5]).predictions)
    torch.testing.assert_close(predicted, alone(TOKENS[:5]).logits)

    resumed = trainer_of("resumed")
    resumed.train(f"{FOLDER / 'plain' / 'checkpoint-2'}")
    for one in (trainer, resumed):
        assert one.optimizer.optimizer.gossip.round == STEPS, "one exchange a step"
        torch.testing.assert_close(weights(one.model), weights(alone))
    resumed.train()
    assert resumed.optimizer.optimizer.gossip.round == 2 * STEPS


def evaluates_and_saves_the_merged_model() -> None:
    """Under AWC the replicas of two nodes differ."""
    best = {"eval_strategy": "steps", "load_best_model_at_end": True, "greater_is_better": True}
    for name, step, more in (("last", STEPS, {}), ("best", 2, best)):
        trainer = trainer_of(name, "awc", **more)
        if not has("transformers", "4.42"):  # It saves nothing at the end.
            trainer.args.save_steps = step
        trainer.train()
        saved = transformers.GPT2LMHeadModel.from_pretrained(FOLDER / name / f"checkpoint-{step}")
        assert torch.equal(weights(trainer.model), weights(saved))
    assert trainer.evaluate()["eval_loss"] == pytest.approx(trainer.state.best_metric)


def merges_buffers_as_ddp_does() -> None:
    for broadcast in (None, False):
        trainer = trainer_of("buffers", ddp_broadcast_buffers=broadcast)
        model = trainer.model
        for name in ("codes", "running_mean"):
            model.register_buffer(name, torch.zeros(2))
        model.register_buffer("cache", torch.zeros(0), persistent=False)

        def update(module: Any, _: Any) -> None:
            module.codes.fill_(1 + hvd.rank())
            module.running_mean.fill_(hvd.rank())
            module.cache = torch.ones(3 + hvd.rank())

        model.register_forward_pre_hook(update)
        trainer.train()
        assert model.codes[0] == 1 + hvd.rank() * (broadcast is False)
        assert (model.running_mean[0], len(model.cache)) == (0.5, 3 + hvd.rank())


def the_example_learns() -> None:
    base, text, tuned = FOLDER / "base", FOLDER / "text", FOLDER / "tuned"
    if hvd.rank() == 0:
        letters = tokenizers.models.BPE({"a": 1, "b": 2}, [])
        tokenizer = tokenizers.Tokenizer(letters)
        tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False)
        transformers.GPT2TokenizerFast(tokenizer_object=tokenizer).save_pretrained(base)
        gpt2(0).save_pretrained(base)
        text.write_text("ab" * 100)
    hvd.barrier()
    sys.argv[1:] = [f"{text}", f"--model={base}", f"--output={tuned}", "--context=8", "--steps=5"]
    sys.path.append(f"{(examples := Path(__file__).parents[2] / 'examples')}")
    runpy.run_path(f"{examples / 'gpt2.py'}", run_name="__main__")
    hvd.barrier()
    row = torch.tensor([[1, 2] * 4])
    after = transformers.GPT2LMHeadModel.from_pretrained(tuned)
    assert after(row, labels=row).loss < gpt2(0)(row, labels=row).loss


def knows_that_it_is_distributed() -> None:
    trainer = trainer_of("distributed")
    assert trainer.args.parallel_mode.value == "distributed"
    assert distributed_concat(torch.tensor([hvd.rank()])).tolist() == [0, 1]
    trainer.train()
    assert trainer.model_wrapped is trainer.model


def the_arguments_bring_gossip_to_another_trainer() -> None:
    ours = trainer_of("ours")
    ours.train()
    for name, callbacks in (("crossover", []), ("allreduce", [GossipCallback(method="allreduce")])):
        other = transformers.Trainer(gpt2(0), trainer_of(name).args, None, SAMPLES)
        for callback in callbacks:
            other.add_callback(callback)
        other.train()
        gossip = other.optimizer.optimizer.gossip
        assert (gossip.method.name, gossip.round) == (name, STEPS)
        torch.testing.assert_close(weights(other.model), weights(ours.model))


def refuses_by_name() -> None:
    with pytest.raises(ConfigError, match="auto_find_batch_size cannot be used"):
        trainer_of("refused", auto_find_batch_size=True)
    each_batch = {"gradient_accumulation_kwargs": {"sync_each_batch": True}}
    with pytest.raises(ConfigError, match="sync_each_batch cannot be used"):
        trainer_of("refused", accelerator_config=each_batch)
    with pytest.raises(ConfigError, match="Import both classes from here"):
        Trainer(gpt2(0), transformers.TrainingArguments(f"{FOLDER}"))


if __name__ == "__main__":
    learns_and_resumes_as_one_process()
    evaluates_and_saves_the_merged_model()
    merges_buffers_as_ddp_does()
    knows_that_it_is_distributed()
    the_arguments_bring_gossip_to_another_trainer()
    refuses_by_name()
    the_example_learns()
    print("all passed")
