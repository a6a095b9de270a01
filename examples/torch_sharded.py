"""Fine-tunes a language model that is sharded with FSDP2 inside each node; nodes gossip shards.

    horovodrun -np 16 -H a:8,b:8 python examples/torch_sharded.py book.txt
    GOSSIP_HVD_NODE_SIZE=2 horovodrun -np 4 python examples/torch_sharded.py LICENSE    one machine

Needs PyTorch 2.6 and the extra ``transformers``. The last tenth of the text is the test. The merged
model is saved with torch.distributed.checkpoint, into a folder that all nodes share. Load it with
``torch.distributed.checkpoint.load(model.state_dict(), checkpoint_id=FOLDER)`` in any program.
"""

from __future__ import annotations

import argparse
import math
from pathlib import Path

import corpus
import devices
import torch
from torch.distributed import checkpoint
from torch.distributed.fsdp import fully_shard
from transformers import AutoModelForCausalLM, AutoTokenizer

import gossip_hvd.torch as hvd


def options() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("text", type=Path, help="a file in UTF-8")
    parser.add_argument("--model", default="distilbert/distilgpt2", help="on the hub, or a folder")
    parser.add_argument("--steps", type=int, default=10, help="each of one batch a rank (10)")
    parser.add_argument("--batch", type=int, default=2, help="samples in a batch (2)")
    parser.add_argument("--context", type=int, default=64, help="tokens in a sample (64)")
    parser.add_argument("--output", default="runs/sharded", help="a folder (runs/sharded)")
    return parser


@torch.no_grad()
def perplexity(model: torch.nn.Module, samples: torch.Tensor, batch: int) -> float:
    """All ranks of a node must call a sharded model equally often, so each reads all samples."""
    model.eval()
    total = sum(len(rows) * model(rows, labels=rows).loss.item() for rows in samples.split(batch))
    model.train()
    return math.exp(total / len(samples))


def main() -> None:
    args = options().parse_args()
    if not args.text.is_file():
        options().error(f"{args.text} is not a file")
    text = corpus.read_text(args.text)
    hvd.init()
    devices.torch_device(hvd.local_rank())
    mesh = hvd.node_mesh()

    tokenizer = AutoTokenizer.from_pretrained(args.model)
    tokens = tokenizer(text, verbose=False).input_ids
    if len(tokens) < 2 * args.context:
        options().error(f"{args.text} has {len(tokens)} tokens, fewer than twice --context")
    samples = torch.tensor(tokens, device=mesh.device_type).unfold(0, args.context, args.context)
    train, test = samples.tensor_split([len(samples) * 9 // 10])

    model = AutoModelForCausalLM.from_pretrained(args.model, dtype=torch.float32)
    model.config.use_cache = False
    for module in model.modules():
        if type(module).__name__ in model._no_split_modules:  # its transformer blocks
            fully_shard(module, mesh=mesh)
    fully_shard(model, mesh=mesh)
    optimizer = hvd.DistributedOptimizer(
        torch.optim.AdamW(model.parameters(), lr=1e-4),
        model.named_parameters(),
        timing="delayed",
        wire_dtype="int8",
    )

    before = perplexity(model, test, args.batch)
    torch.manual_seed(hvd.rank())
    for step in range(1, args.steps + 1):
        rows = train[torch.randint(len(train), (args.batch,))]
        optimizer.zero_grad()
        loss = model(rows, labels=rows).loss
        loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        if hvd.rank() == 0 and step % 5 == 0:
            print(f"step {step}: loss {loss.item():.3f}", flush=True)

    hvd.average_parameters(model)
    after = perplexity(model, test, args.batch)
    checkpoint.save(model.state_dict(), checkpoint_id=args.output)
    if hvd.rank() == 0:
        print(f"Perplexity {before:.1f} before, {after:.1f} after. The model is in {args.output}.")


if __name__ == "__main__":
    main()
