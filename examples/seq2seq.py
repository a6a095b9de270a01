"""Trains a small T5 to sort digits, with Seq2SeqTrainer; needs the extra ``transformers``.

    torchrun --nnodes 2 --node-rank 0 --master-addr a examples/seq2seq.py      and 1 on host b
    GOSSIP_HVD_NODE_SIZE=1 torchrun --nproc-per-node 2 examples/seq2seq.py     one machine

Only the two marked lines belong to gossip.
"""

from __future__ import annotations

import argparse

import devices
import torch
from transformers import (
    Seq2SeqTrainer,
    Seq2SeqTrainingArguments,
    T5Config,
    T5ForConditionalGeneration,
)

from gossip_hvd.torch.transformers import attach  # added


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--steps", type=int, default=100, help="each of two batches a rank (100)")
    parser.add_argument("--output", default="runs/seq2seq", help="for checkpoints (runs/seq2seq)")
    args = parser.parse_args()

    torch.manual_seed(0)
    samples = [{"input_ids": x, "labels": x.sort().values} for x in torch.randint(2, 12, (4096, 6))]
    sizes = {"vocab_size": 12, "d_model": 64, "d_kv": 16, "d_ff": 128, "num_layers": 1}
    config = T5Config(**sizes, num_heads=4, dropout_rate=0.0, decoder_start_token_id=0)
    settings = Seq2SeqTrainingArguments(
        args.output,
        max_steps=args.steps,
        learning_rate=1e-2,
        gradient_accumulation_steps=2,
        disable_tqdm=True,
        use_cpu=not torch.cuda.is_available(),
    )
    devices.announce_torch(settings.device, settings.local_process_index)
    trainer = Seq2SeqTrainer(
        T5ForConditionalGeneration(config),
        settings,
        train_dataset=samples[128:],
        eval_dataset=samples[:128],
    )
    attach(trainer, method="crossover")  # added
    before = trainer.evaluate()["eval_loss"]
    trainer.train()
    after = trainer.evaluate()["eval_loss"]
    if trainer.is_world_process_zero():
        print(f"Loss {before:.2f} before, {after:.2f} after. The model is in {args.output}.")


if __name__ == "__main__":
    main()
