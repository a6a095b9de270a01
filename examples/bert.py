"""Pretrains BERT-Large by Gossip-PGA on a text; needs the extra ``transformers``.

    horovodrun -np 64 -H a:8,b:8,… python examples/bert.py corpus.txt
    horovodrun -np 2 python examples/bert.py LICENSE --small --group-size 1

The model learns masked tokens, and whether the second half of a row follows the first. The same
command continues a run that was stopped. README.md beside this file has the settings' sources.
"""

from __future__ import annotations

import argparse
from pathlib import Path

import corpus
import devices
import numpy as np
import presets
import torch
from presets import positive
from progress import InputMeter, Progress, throughput
from transformers import AutoTokenizer, BertConfig, BertForPreTraining

import gossip_hvd.torch as hvd  # was: import horovod.torch as hvd

LARGE = {"hidden_size": 1024, "num_hidden_layers": 24, "num_attention_heads": 16}
SMALL = {"hidden_size": 32, "num_hidden_layers": 2, "num_attention_heads": 2, "vocab_size": 360}
CLS, SEP, MASK, IGNORED = 101, 102, 103, -100
TEST_BATCHES = 10


class LAMB(torch.optim.Optimizer):
    """w ← w − γ · ‖w‖/‖u‖ · u, with Adam's update u = m̂ / (√v̂ + ε) + λw (You et al., 2019)."""

    @torch.no_grad()
    def step(self) -> None:
        for group in self.param_groups:
            for w in group["params"]:
                state = self.state[w]
                t = state["step"] = state.get("step", 0) + 1
                m = state["m"] = 0.9 * state.get("m", 0) + 0.1 * w.grad
                v = state["v"] = 0.999 * state.get("v", 0) + 0.001 * w.grad.square()
                u = m / (1 - 0.9**t) / ((v / (1 - 0.999**t)).sqrt() + 1e-6)
                if w.ndim > 1:
                    u += 0.01 * w
                    u *= w.norm() / u.norm()
                w -= group["lr"] * u


def options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    add = parser.add_argument
    add("text", type=Path, help="a file in UTF-8; its last 5 %% are the test")
    add("--small", action="store_true", help="a tiny model and run on bytes, for two cores")
    add("--method", default="gossip_pga", help="gossip_aga; or allreduce, gossip or local_sgd")
    presets.add_recipe_and_seed(parser)
    add("--group-size", type=positive, help="ranks that average their gradients (a machine's)")
    add("--period", type=positive, help="steps between exact averages (6; at first 4 for AGA)")
    add("--steps", type=positive, default=250_000, help="the schedule follows them")
    add("--save-every", type=positive, default=2000, help="steps between checkpoints")
    add("--batch", type=positive, default=32, help="rows of a rank in a step")
    add("--context", type=positive, default=128, help="tokens in a row")
    add("--rate", type=float, default=1.25e-3, help="the highest learning rate")
    add("--output", type=Path, help="for checkpoints and the model (a folder in runs/)")
    if parser.parse_args().recipe:
        parser.set_defaults(method=None)
    if parser.parse_args().small:
        parser.set_defaults(steps=100, save_every=25, batch=8, context=32, rate=0.02)
    args = parser.parse_args()
    if not args.text.is_file():
        parser.error(f"{args.text} is not a file")
    args.output = args.output or presets.folder_of("bert", parser, args)
    return args


def own_tokens(text: Path, small: bool) -> torch.Tensor:
    """Return the tokens of this rank's stretch of the file."""
    pieces = corpus.pieces(text, hvd.rank(), hvd.size())
    if small:  # It learns bytes.
        data = "".join(piece.text() for piece in pieces).encode()
        return torch.from_numpy(np.frombuffer(data, np.uint8).astype(np.int16)) + MASK + 1
    tokenizer = AutoTokenizer.from_pretrained("google-bert/bert-base-uncased")  # also BERT-Large's
    count = corpus.count_pieces(text, hvd.size())
    parts = []
    for piece in Progress("tokenizing, megabyte", count, hvd.rank() == 0).over(pieces):
        tokens = tokenizer.encode(piece.text(), add_special_tokens=False, verbose=False)
        parts.append(torch.tensor(tokens, dtype=torch.int16))
        hvd.barrier()  # A fast rank's one wait for all others could end in a stall timeout.
    return torch.cat(parts)


def batch_of(tokens: torch.Tensor, args: argparse.Namespace, model: BertForPreTraining) -> dict:
    """Return random rows; of 15 % of their tokens, 80 % are masked and 10 % replaced."""
    rows = tokens.unfold(0, args.context, 1)
    inputs, others = rows[torch.randint(len(rows), (2, args.batch))].long()
    is_second = (torch.arange(args.context) > args.context // 2).expand_as(inputs)
    is_unrelated = torch.rand(args.batch) < 0.5
    inputs = torch.where(is_second & is_unrelated[:, None], others, inputs)
    draw, special = torch.rand(inputs.shape), [0, args.context // 2, -1]
    inputs[:, special] = torch.tensor([CLS, SEP, SEP])
    draw[:, special] = 1
    labels = inputs.masked_fill(draw >= 0.15, IGNORED)
    inputs = torch.where(draw < 0.135, torch.randint_like(inputs, model.config.vocab_size), inputs)
    batch = {"input_ids": inputs.masked_fill(draw < 0.12, MASK), "token_type_ids": is_second}
    batch |= {"labels": labels, "next_sentence_label": is_unrelated}
    return {name: uploaded(values.long(), model.device) for name, values in batch.items()}


def uploaded(values: torch.Tensor, device: torch.device) -> torch.Tensor:
    """Copy a tensor to a GPU through pinned memory, so that the host does not wait."""
    return values.pin_memory().to(device, non_blocking=True) if device.type == "cuda" else values


def main() -> None:
    args = options()
    hvd.init(node_size=args.group_size)
    torch.manual_seed(presets.seed_of_rank(args.seed, hvd.rank()))
    device = devices.torch_device(hvd.local_rank())
    if hvd.rank() == 0:
        presets.note_two_nodes(args, hvd.nodes())
    tokens = own_tokens(args.text, args.small)
    train, test = tokens.tensor_split([len(tokens) * 19 // 20])
    if len(test) < args.context:
        raise SystemExit(f"{args.text} is too short: each rank needs {20 * args.context} tokens")

    sizes = SMALL if args.small else LARGE
    model = BertForPreTraining(BertConfig(**sizes, intermediate_size=4 * sizes["hidden_size"]))
    model.to(device)
    warm_up = max(1, args.steps // 80)
    gossip = {**presets.gossip_options(args, warm_up), "weight_copies": ()}
    optimizer = LAMB(model.parameters(), {"lr": args.rate})
    optimizer = hvd.DistributedOptimizer(optimizer, model.named_parameters(), **gossip)
    hvd.broadcast_parameters(model.state_dict(), root_rank=0)
    found = hvd.restore(args.output, model=model, optimizer=optimizer)
    done = found.extra if found else {"step": 0, "seconds": 0.0}
    if found and hvd.rank() == 0:
        print(f"Resuming {args.output} after {done['step']} steps.", flush=True)

    steps, meter = range(done["step"] + 1, args.steps + 1), InputMeter(args.batch)
    batches = meter.timed(batch_of(train, args, model) for _ in steps)
    for step in Progress("this run's step", len(steps), hvd.rank() == 0).over(steps):
        factor = min(step / warm_up, 1 - (step - 1) / args.steps)
        optimizer.param_groups[0]["lr"] = args.rate * factor
        optimizer.zero_grad()
        with devices.mixed_precision(device):
            loss = model(**next(batches)).loss
        optimizer.gossip.report_loss(loss)  # Gossip-AGA adapts its period to it.
        loss.backward()
        optimizer.step()
        if step % args.save_every == 0 or step == args.steps:
            last_loss = loss.item()  # This waits for the GPU, so the reading has all of its work.
            reading = meter.reading()
            meter.restart()
            done = {"step": step, "seconds": done["seconds"] + reading.seconds}
            speed = throughput(hvd.allgather_object(reading), "rows")
            hvd.save_checkpoint(args.output, model=model, optimizer=optimizer, extra=done)
            if hvd.rank() == 0:
                print(f"step {step}: loss {last_loss:.3f}, {speed}", flush=True)

    hvd.average_parameters(model.eval())
    with torch.no_grad(), devices.mixed_precision(device):
        losses = [model(**batch_of(test, args, model)).loss for _ in range(TEST_BATCHES)]
    merged, seconds = hvd.allreduce(torch.stack(losses).mean()), done["seconds"]
    if hvd.rank() == 0:
        model.save_pretrained(args.output / "merged")
        print(f"The merged model, test loss {merged:.3f}, is in {args.output / 'merged'}.")
        presets.print_time(args, seconds)
        print(
            "For BERT-Large on 8 × 8 GPUs, the authors report a final loss of 1.77 after 30.4 h "
            f"(all-reduce: 1.75 after 59.02 h); {presets.PGA_OR_AGA}."
        )
    hvd.shutdown()


if __name__ == "__main__":
    main()
