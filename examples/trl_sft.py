"""Fine-tunes a pretrained language model with LoRA and TRL's SFTTrainer, on several machines.

It needs `pip install trl peft`. Type this on each machine, with the first machine's address, as
docs/guide/anywhere.md explains:

    gossip_hvd run --meet a.example:29500 --same-batch -- python examples/trl_sft.py

On a machine with four GPUs, write `torchrun --standalone --nproc-per-node 4` in place of `python`.
The command after `--` also works by itself, and then does the same training on one machine.

If a machine is lost, type its command again. The script resumes from any checkpoint in its output
folder, so delete that folder to train anew.

Only the two marked lines belong to gossip_hvd. `run` does not need them. They let the script choose
its own options, and train on several machines without `run` too.
"""

from __future__ import annotations

import argparse
from pathlib import Path
from pydoc_data.topics import topics

import corpus
import devices
import torch
from datasets import Dataset
from peft import LoraConfig
from transformers import set_seed
from trl import SFTConfig, SFTTrainer

from gossip_hvd.torch.transformers import attach  # added


def paragraphs_of(file: Path | None) -> Dataset:
    """The paragraphs of a text file; by default those of Python's own help."""
    text = corpus.read_text(file) if file else "\n\n".join(topics.values())
    paragraphs = (" ".join(one.split()) for one in text.split("\n\n"))
    return Dataset.from_dict({"text": [*dict.fromkeys(p for p in paragraphs if len(p) > 80)]})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--model", default="distilbert/distilgpt2", help="a name or a folder")
    parser.add_argument("--text", type=Path, help="paragraphs to learn (Python's help)")
    parser.add_argument("--output", default="runs/trl", help="on each machine's disk (runs/trl)")
    parser.add_argument("--steps", type=int, default=100, help="optimizer steps (100)")
    parser.add_argument("--batch", type=int, default=2, help="paragraphs for each device (2)")
    parser.add_argument("--accumulation", type=int, default=4, help="batches in a step (4)")
    parser.add_argument("--length", type=int, default=64, help="most tokens of a paragraph (64)")
    parser.add_argument("--seed", type=int, default=0)
    args = parser.parse_args()

    set_seed(args.seed)
    data = paragraphs_of(args.text).train_test_split(test_size=0.05, seed=0)
    settings = SFTConfig(
        args.output,
        max_steps=args.steps,
        max_length=args.length,
        per_device_train_batch_size=args.batch,
        gradient_accumulation_steps=args.accumulation,
        learning_rate=2e-3,
        save_steps=20,
        save_total_limit=2,
        seed=args.seed,
        report_to="none",
        use_cpu=not torch.cuda.is_available(),
        bf16=torch.cuda.is_available() and torch.cuda.is_bf16_supported(),
    )
    devices.announce_torch(settings.device, settings.local_process_index)
    trainer = SFTTrainer(
        args.model,
        settings,
        train_dataset=data["train"],
        eval_dataset=data["test"],
        peft_config=LoraConfig(r=16, target_modules="all-linear", task_type="CAUSAL_LM"),
    )
    attach(trainer, recipe="sparse")  # added

    # Each machine loads its own checkpoint, if it has one. If another machine has trained for more
    # steps, this one then gets the model and the optimizer from there.
    trainer.train(resume_from_checkpoint=any(Path(args.output).glob("checkpoint-*")))
    trainer.save_model()
    loss = trainer.evaluate()["eval_loss"]
    if trainer.is_local_process_zero():
        print(f"Held-out loss {loss:.4f}. The adapter is in {args.output}.")


if __name__ == "__main__":
    main()
