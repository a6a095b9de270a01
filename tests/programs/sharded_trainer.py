"""Hugging Face's ``Trainer`` with FSDP2 inside each of two machines; see ``forked_machines``."""

import os
import shutil
import tempfile
from pathlib import Path

import accelerate
import torch
import torch._dynamo
import torch.distributed as dist
import torch.distributed.checkpoint.state_dict
import torch.distributed.fsdp
import transformers
from forked_machines import main, require, run_job, say
from safetensors.torch import load_file
from torch.distributed.tensor import DTensor

from gossip_hvd.torch.transformers import attach

STEPS = 6

ROWS = torch.randint(32, (64, 6), generator=torch.Generator().manual_seed(0))

make_model, make_trainer = transformers.GPT2LMHeadModel, transformers.Trainer


def allow_fsdp_on_the_cpu():
    """Accelerate shards on GPUs only, although all that it then does works with gloo too."""
    make = accelerate.state.AcceleratorState.__init__

    def __init__(state, *args, fsdp_plugin=None, **kwargs):  # noqa: N807
        make(state, *args, fsdp_plugin=fsdp_plugin, **kwargs)
        if fsdp_plugin is not None:
            state.distributed_type, state.fsdp_plugin = accelerate.DistributedType.FSDP, fsdp_plugin
            accelerate.PartialState._shared_state["distributed_type"] = state.distributed_type

    accelerate.state.AcceleratorState.__init__ = __init__


def train(folder, machine, resume=False, shards=True, **options):
    rank = f"{dist.get_rank()}"
    os.environ.update(RANK=rank, LOCAL_RANK=rank, WORLD_SIZE="2", LOCAL_WORLD_SIZE="2")
    torch.manual_seed(0)
    sizes = {"n_layer": 2, "n_head": 2, "n_embd": 16, "vocab_size": 32, "n_positions": 8}
    no_dropout = {"resid_pdrop": 0.0, "embd_pdrop": 0.0, "attn_pdrop": 0.0}
    model = make_model(
        transformers.GPT2Config(**sizes, **no_dropout, bos_token_id=0, eos_token_id=0)
    )
    fsdp = {"fsdp": True, "fsdp_config": {"version": 2}} if shards else {}
    args = transformers.TrainingArguments(
        f"{folder}/{machine}",
        max_steps=STEPS,
        save_steps=STEPS // 2,
        learning_rate=0.01,
        max_grad_norm=0.0,
        per_device_train_batch_size=2,
        gradient_accumulation_steps=2,
        use_cpu=True,
        report_to=[],
        disable_tqdm=True,
        **fsdp,
    )
    data = [{"input_ids": row, "labels": row} for row in ROWS]
    attach(make_trainer(model, args, train_dataset=data), **options).train(resume)
    weights = [*model.parameters()]
    assert all(isinstance(one, DTensor) == shards for one in weights)
    if shards:
        assert {one.device_mesh.size() for one in weights} == {2}, "the ranks of one machine"
        weights = [one.full_tensor() for one in weights]
    say("weights", torch.cat([one.detach().flatten() for one in weights])[::37].tolist())


def weights_after(folder, **how):
    ends = run_job(lambda machine: train(folder, machine, **how), ranks=2, limit=60)
    texts = require(ends, [0] * 4)
    found = [end.said("weights") for end in ends]
    assert found == found[:1] * 4, "all machines hold one model"
    return torch.tensor(found[0]), texts


def lose_work(folder):
    """Leave only the checkpoint in the middle of the second machine."""
    shutil.rmtree(Path(folder, "0"))
    shutil.rmtree(Path(folder, "1", f"checkpoint-{STEPS}"))


def case_exact_gradients_are_those_of_ddp_also_after_a_resume():
    with tempfile.TemporaryDirectory() as folder:
        whole, _ = weights_after(f"{folder}/ddp", shards=False, method="allreduce")
        sharded, _ = weights_after(folder, method="allreduce")
        torch.testing.assert_close(sharded, whole, rtol=0, atol=1e-3)
        lose_work(folder)
        resumed, texts = weights_after(folder, resume=True, method="allreduce")
        assert f"has trained for {STEPS // 2} steps" in texts
        torch.testing.assert_close(resumed, sharded, rtol=0, atol=1e-5)


def case_the_sparse_recipe_resumes():
    with tempfile.TemporaryDirectory() as folder:
        weights_after(folder, recipe="sparse")
        lose_work(folder)
        _, texts = weights_after(folder, resume=True, recipe="sparse")
        assert f"has trained for {STEPS // 2} steps" in texts
        # Unsent updates are in no checkpoint, so the steps differ from those of the first run.
        saved = load_file(f"{folder}/1/checkpoint-{STEPS // 2}/model.safetensors")
        last = load_file(f"{folder}/0/checkpoint-{STEPS}/model.safetensors")
        assert 0.001 < max((last[name] - saved[name]).abs().max() for name in saved) < 0.025


if __name__ == "__main__":
    allow_fsdp_on_the_cpu()
    main(globals())
