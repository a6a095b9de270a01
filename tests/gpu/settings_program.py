"""One machine of a job of ``settings.py``; its arguments are the setting and the machine, 0 or 1.

Each setting trains, and prints a hash of the trained weights.
"""

from __future__ import annotations

import hashlib
import os
import sys
import time
from contextlib import ExitStack
from importlib.util import find_spec
from pathlib import Path

import torch

GPUS = torch.cuda.device_count() * torch.cuda.is_available()
FP8 = getattr(torch, "float8_e4m3fn", torch.int8)


def hash_of(tensors):
    values = b"".join(tensor.detach().cpu().float().numpy().tobytes() for tensor in tensors)
    return hashlib.sha256(values).hexdigest()[:16]


def trained(model):
    return [parameter for parameter in model.parameters() if parameter.requires_grad]


class FrozenLayer(torch.nn.Module):
    """Keeps its weight in FP8; an offloaded one is on ``meta`` outside of its forward pass."""

    def __init__(self):
        super().__init__()
        self.weight = torch.nn.Parameter((torch.randn(128, 128) / 8).to(FP8), requires_grad=False)
        self.stored = None

    def offload(self):
        self.stored = self.weight.data
        self.to("meta")

    def forward(self, x):
        weight = self.weight if self.stored is None else self.stored
        return x @ weight.to(x.device).float()


def second_device(machine, stack):
    """The last GPU; without one ``strict_device`` on machine 1, or else the CPU."""
    if GPUS:
        return f"cuda:{GPUS - 1}"
    if find_spec("horovod"):
        from gpu import strict_device  # It imports Horovod, whose version machines compare.

        if machine and strict_device.is_supported():
            return stack.enter_context(strict_device.installed())
    return "cpu"


def placement(machine):
    """Machine 1 spreads its model over two devices. Each machine offloads another layer.

    Without a second GPU the devices are the CPU and a GPU, or the CPU and ``strict_device``.
    Machine 1 is further, so its state travels. Its last frozen layer differs, and travels too.
    """
    from gossip_hvd.torch import ddp

    first = "cuda:0" if GPUS > 1 else "cpu"
    with ExitStack() as stack:
        second = second_device(machine, stack)
        torch.manual_seed(0)
        base = torch.nn.Sequential(FrozenLayer(), FrozenLayer())
        torch.manual_seed(machine)
        base.append(FrozenLayer())
        base.to(first)[machine].offload()
        lower = torch.nn.Linear(128, 16).to(first)
        upper = torch.nn.Linear(16, 1).to(second if machine else first)
        model = torch.nn.ModuleList([base, lower, upper])
        optimizer = torch.optim.SGD(trained(model), lr=0.01)
        gossip = ddp.attach(model, optimizer, recipe="sparse")
        before = hash_of(trained(model))
        steps = gossip.steps(8, start=2 * machine)
        for _ in steps:
            optimizer.zero_grad()
            hidden = lower(base(torch.randn(4, 128, device=first)))
            upper(hidden.to(upper.weight.device)).square().mean().backward()
            optimizer.step()
        gossip.average_parameters()
        assert steps.start == 2
        assert base[machine].weight.is_meta
        assert hash_of(trained(model)) != before
        print(f"devices {len({parameter.device for parameter in trained(model)})}")
        print(f"trained {hash_of(trained(model))} on {hash_of([base[2].weight])}")
        ddp.shutdown()


def arguments(**more):
    import transformers

    return transformers.TrainingArguments(
        "out", use_cpu=not GPUS, disable_tqdm=True, report_to=[], learning_rate=1e-2, **more
    )


def data_parallel(machine):
    """Machine 1 has two GPUs; without them the trainer is told so, and DataParallel calls once."""
    import transformers

    class Net(torch.nn.Linear):
        def forward(self, x):
            return {"loss": super().forward(x).square().mean()}

    torch.manual_seed(machine)
    args = arguments(max_steps=6, save_steps=4, auto_find_batch_size=True)
    if machine and GPUS < 2:
        args._n_gpu = 2
    data = [{"x": torch.full((64,), row / 500)} for row in range(500)]
    model = Net(64, 64)
    trainer = transformers.Trainer(model, args, train_dataset=data)
    trainer.train()
    assert isinstance(trainer.model_wrapped, torch.nn.DataParallel) == bool(machine)
    print(f"trained {hash_of(trained(model))}")


def save_llama():
    import transformers

    torch.manual_seed(0)
    config = transformers.LlamaConfig(
        vocab_size=64,
        hidden_size=128,
        intermediate_size=256,
        num_hidden_layers=2,
        num_attention_heads=2,
    )
    transformers.LlamaForCausalLM(config).save_pretrained("base")


def device_map(machine):
    """Machine 1 spreads its layers over two devices, as ``"auto"`` does with a large model."""
    import accelerate
    import peft
    import transformers

    with ExitStack() as stack:
        second = second_device(machine, stack)
        save_llama()
        base = transformers.AutoModelForCausalLM.from_pretrained(
            "base", device_map="auto", attn_implementation="eager"
        )
        if machine and second != "cpu":
            rest = ("model.embed_tokens", "model.layers.0", "model.norm", "model.rotary_emb")
            places = dict.fromkeys((*rest, "lm_head"), 0 if GPUS else "cpu")
            places["model.layers.1"] = second
            accelerate.hooks.remove_hook_from_module(base, recurse=True)
            accelerate.dispatch_model(base, places, main_device=places["lm_head"])
        torch.manual_seed(machine)
        model = peft.get_peft_model(base, peft.LoraConfig(r=32, target_modules="all-linear"))
        before = hash_of(trained(model))
        torch.manual_seed(0)
        data = [{"input_ids": row, "labels": row} for row in torch.randint(64, (400, 8))]
        args = arguments(max_steps=4, per_device_train_batch_size=2, save_strategy="no")
        transformers.Trainer(model, args, train_dataset=data).train()
        assert hash_of(trained(model)) != before
        print(f"devices {len({parameter.device for parameter in trained(model)})}")
        print(f"trained {hash_of(trained(model))}")


def quantized_llama():
    import transformers

    save_llama()
    four_bits = transformers.BitsAndBytesConfig(
        load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_use_double_quant=True
    )
    return transformers.AutoModelForCausalLM.from_pretrained(
        "base", quantization_config=four_bits, device_map={"": 0 if GPUS else "cpu"}
    )


def round_differently(model):
    """Change the last bits of the scales and one code in each layer, as another GPU might."""
    for weight in model.parameters():
        if state := getattr(weight, "quant_state", None):
            state.offset = torch.nextafter(state.offset, state.offset + 1)
            state.state2.absmax.copy_(torch.nextafter(state.state2.absmax, state.state2.absmax + 1))
            weight.data[0] ^= 1


def qlora(machine):
    """Machine 1 has rounded differently, crashes once after a checkpoint, and returns."""
    import peft
    import transformers

    crashed = Path("crashed")
    has_returned = crashed.exists()

    class CrashAndStop(transformers.TrainerCallback):
        steps = 0

        def on_step_end(self, args, state, control, **_):
            self.steps += 1
            time.sleep(0.2)
            control.should_save = state.global_step == 2
            if machine and self.steps == 4 and not has_returned:
                crashed.touch()
                os._exit(9)
            if has_returned and self.steps == 3:
                control.should_training_stop = True

    base = quantized_llama()
    if machine:
        round_differently(base)
    own = {name: tensor.clone() for name, tensor in base.model.layers.state_dict().items()}
    print(f"metadata of {sum(t.numel() for n, t in own.items() if 'quant_state' in n)} bytes")
    codes = [weight for weight in base.parameters() if hasattr(weight, "quant_state")]
    own_codes = hash_of(codes)
    model = peft.get_peft_model(base, peft.LoraConfig(r=32, target_modules="all-linear"))
    before = hash_of(trained(model))
    rows = torch.randint(64, (400, 8))
    trainer = transformers.Trainer(
        model,
        arguments(max_steps=10_000, per_device_train_batch_size=2, optim="paged_adamw_8bit"),
        train_dataset=[{"input_ids": row, "labels": row} for row in rows],
        callbacks=[CrashAndStop()],
    )
    trainer.train()
    moments = trainer.optimizer.state[trained(model)[0]]
    assert moments["state1"].dtype == torch.uint8
    assert hash_of(codes) == own_codes, "the base was not replaced"
    assert hash_of(trained(model)) != before
    print(f"trained {hash_of(trained(model))} for {int(moments['step'])} steps")


if __name__ == "__main__":
    PROGRAMS = {one.__name__: one for one in (placement, data_parallel, device_map, qlora)}
    PROGRAMS[sys.argv[1]](int(sys.argv[2]))
