"""Fine-tunes GPT-2 on a text with Hugging Face's Trainer; needs the extra ``transformers``.

    horovodrun -np 16 -H a:8,b:8 python examples/gpt2.py book.txt
    GOSSIP_HVD_NODE_SIZE=1 horovodrun -np 2 python examples/gpt2.py LICENSE      one machine
    horovodrun -np 2 -H a:1,b:1 python examples/gpt2.py book.txt --recipe sparse --steps 200

``attach`` adds gossip, and the two calls before the trainer's arguments give it a process group
under horovodrun. The replicas are merged before they are evaluated or saved, so ``--eval-steps 10``
shows the merged model as it learns. The last tenth of the text is the test.
"""

from __future__ import annotations

import argparse
import math
from pathlib import Path

import corpus
import devices
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, Trainer, TrainingArguments

import gossip_hvd.torch as hvd
from gossip_hvd.torch.distributed import init_process_group
from gossip_hvd.torch.transformers import attach


def options() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("text", type=Path, help="a file in UTF-8")
    parser.add_argument("--model", default="openai-community/gpt2", help="on the hub, or a folder")
    parser.add_argument("--method", default="crossover", help="allreduce, to compare (crossover)")
    parser.add_argument("--recipe", help="in place of --method, such as sparse for a slow link")
    parser.add_argument("--steps", type=int, default=20, help="each of two batches a rank (20)")
    parser.add_argument("--eval-steps", type=int, default=0, help="between evaluations (none)")
    parser.add_argument("--batch", type=int, default=2, help="samples in a batch (2)")
    parser.add_argument("--context", type=int, default=128, help="tokens in a sample (128)")
    parser.add_argument("--output", default="runs/gpt2", help="the model's folder (runs/gpt2)")
    return parser


def main() -> None:
    args = options().parse_args()
    if not args.text.is_file():
        options().error(f"{args.text} is not a file")
    text = corpus.read_text(args.text)
    hvd.init()
    init_process_group()
    settings = TrainingArguments(
        args.output,
        max_steps=args.steps,
        per_device_train_batch_size=args.batch,
        gradient_accumulation_steps=2,
        logging_steps=5,
        eval_strategy="steps" if args.eval_steps else "no",
        eval_steps=args.eval_steps or None,
        save_strategy="no",
        disable_tqdm=True,  # a launcher prints lines; it cannot redraw a bar
        use_cpu=not torch.cuda.is_available(),
    )
    devices.announce_torch(settings.device, settings.local_process_index)
    with settings.main_process_first():  # one download for each host
        tokenizer = AutoTokenizer.from_pretrained(args.model)
        model = AutoModelForCausalLM.from_pretrained(args.model)

    tokens = tokenizer(text, verbose=False).input_ids
    if len(tokens) < 2 * args.context:
        options().error(f"{args.text} has {len(tokens)} tokens, fewer than twice --context")
    rows = torch.tensor(tokens).unfold(0, args.context, args.context)
    samples = [{"input_ids": row, "labels": row} for row in rows]
    cut = len(samples) * 9 // 10

    trainer = Trainer(model, settings, train_dataset=samples[:cut], eval_dataset=samples[cut:])
    if args.recipe:
        attach(trainer, recipe=args.recipe)
    else:
        attach(trainer, method=args.method)
    before = math.exp(trainer.evaluate()["eval_loss"])
    trainer.train()
    after = math.exp(trainer.evaluate()["eval_loss"])
    trainer.save_model()
    if trainer.is_world_process_zero():
        tokenizer.save_pretrained(args.output)
        print(f"Perplexity {before:.2f} before, {after:.2f} after. The model is in {args.output}.")


if __name__ == "__main__":
    main()
