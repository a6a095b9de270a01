"""Fine-tunes Google's smallest BERT on Python's language reference, on simulated nodes.

It needs the extra ``transformers``, and downloads 18 MB from Hugging Face once.
"""

from __future__ import annotations

import argparse
import ast
import re
import sysconfig
from dataclasses import asdict
from functools import cache
from pathlib import Path
from pydoc_data.topics import topics
from zlib import crc32

import numpy as np
import torch
from transformers import BertForMaskedLM, BertTokenizer

from gossip_hvd.buffer.mixing import Array
from gossip_hvd.methods import method_of
from gossip_hvd.methods.recipes import take_recipe
from gossip_hvd.tools.commands.simulate import DECAYS, add_arguments
from gossip_hvd.tools.simulation.optimizers import Adam
from gossip_hvd.tools.simulation.problems.library import LEFT_OUT, TESTED
from gossip_hvd.tools.simulation.problems.problem import layout_for
from gossip_hvd.tools.simulation.problems.samples import Samples, Shards
from gossip_hvd.tools.simulation.study import SimulatedTraining
from gossip_hvd.tools.simulation.vector import VectorSimulation
from gossip_hvd.tools.torch_problems.modules import ModuleProblem
from gossip_hvd.topology.nodes import Cluster

MODEL = "google/bert_uncased_L-2_H-128_A-2"
TOKENS, HIDDEN = 32, slice(3, None, 6)
"""The length of a piece, and the places of the tokens that are to be guessed."""

FREQUENT = 1500
"""How many tokens of the docstrings are kept; the others become BERT's unknown token."""


class Guesser(torch.nn.Module):
    """The pretrained model without dropout, and with the tokens of ``vocabulary`` only."""

    def __init__(self, vocabulary: Array) -> None:
        super().__init__()
        whole = BertForMaskedLM.from_pretrained(MODEL).eval()
        self.bert, self.transform = whole.bert, whole.cls.predictions.transform
        self.bias = torch.nn.Parameter(whole.cls.predictions.bias.detach()[vocabulary])
        kept = self.bert.get_input_embeddings().weight.detach()[vocabulary]
        self.bert.set_input_embeddings(torch.nn.Embedding.from_pretrained(kept, freeze=False))

    def forward(self, pieces: torch.Tensor) -> torch.Tensor:
        """Scores of all tokens, for each hidden place."""
        found = self.transform(self.bert(pieces).last_hidden_state[:, HIDDEN]).flatten(0, 1)
        return torch.nn.functional.linear(found, self.bert.get_input_embeddings().weight, self.bias)


@cache
def reference() -> tuple[Samples, Array]:
    """Pieces of the text, of which every tenth is for tests; and BERT's numbers of their tokens."""
    tokenizer = BertTokenizer.from_pretrained(MODEL)
    paragraphs = dict.fromkeys("\n\n".join(topics.values()).split("\n\n"))  # topics share some
    prose = [one for one in paragraphs if not any(line in one for line in ("---", "===", "***"))]
    text = tokenizer(" ".join(prose), add_special_tokens=False)["input_ids"]
    pieces = np.reshape(text[: len(text) // TOKENS * TOKENS], (-1, TOKENS))
    pieces[:, 0], pieces[:, -1] = tokenizer.cls_token_id, tokenizer.sep_token_id
    vocabulary = np.union1d(pieces, [tokenizer.mask_token_id])
    inputs, labels = _masked(pieces, tokenizer, vocabulary)
    test = np.arange(len(pieces)) % 10 == 0
    return Samples(inputs[~test], labels[~test], inputs[test], labels[test]), vocabulary


@cache
def docstrings() -> tuple[Samples, Array]:
    """Pieces of the docstrings in Python's library, and BERT's numbers of their tokens.

    This text is long enough for many nodes: on the language reference, all-reduce overfits. Pieces
    begin at every 7th token, so that each hides other tokens. Every tenth module is for tests.
    """
    tokenizer, texts = BertTokenizer.from_pretrained(MODEL), ([], [])
    kinds = ast.Module, ast.ClassDef, ast.FunctionDef
    root = Path(sysconfig.get_path("stdlib"))
    for path in sorted(root.rglob("*.py")):
        if not set((name := path.relative_to(root)).parts) & {*LEFT_OUT, "encodings", "lib2to3"}:
            nodes = (
                one for one in ast.walk(ast.parse(path.read_bytes())) if isinstance(one, kinds)
            )
            lines = "\n".join(ast.get_docstring(one) or "" for one in nodes).splitlines()
            prose = [line for line in lines if len(re.findall(r"\b[a-z]+ ", line)) > 3]
            texts[crc32(name.as_posix().encode()) % 10 == 0].extend(prose)
    train, test = (
        np.array(tokenizer(" ".join(text), add_special_tokens=False)["input_ids"]) for text in texts
    )
    frequent = np.argsort(-np.bincount(train), kind="stable")[:FREQUENT]
    vocabulary = np.union1d(frequent, tokenizer.all_special_ids)
    arrays = []
    for tokens, stride in ((train, 7), (test, len(test) // TESTED)):
        known = np.where(np.isin(tokens, vocabulary), tokens, tokenizer.unk_token_id)
        pieces = np.lib.stride_tricks.sliding_window_view(known, TOKENS)[::stride].copy()
        arrays += _masked(pieces, tokenizer, vocabulary)
    return Samples(*arrays), vocabulary


def _masked(pieces: Array, tokenizer: BertTokenizer, vocabulary: Array) -> tuple[Array, Array]:
    """The inputs and the labels of some pieces, as positions in the vocabulary."""
    pieces[:, 0], pieces[:, -1] = tokenizer.cls_token_id, tokenizer.sep_token_id
    labels = np.searchsorted(vocabulary, pieces[:, HIDDEN])
    pieces[:, HIDDEN] = tokenizer.mask_token_id
    return np.searchsorted(vocabulary, pieces), labels


def fine_tuned(arguments: str) -> dict[str, list[float]]:
    """The result of one run, which is described by arguments of ``simulate``."""
    parser = argparse.ArgumentParser()
    add_arguments(parser)
    given, (samples, vocabulary) = parser.parse_args(arguments.split()), reference()
    shards = Shards(samples, given.nodes, given.batch, seed=given.seed)
    problem = ModuleProblem(lambda: Guesser(vocabulary), samples, shards)
    options = {"recipe": given.recipe, "timing": given.timing, "wire_dtype": None}
    simulation = VectorSimulation(
        Cluster.grouped(given.nodes, 1),
        method_of(take_recipe(given.method, options) or ""),
        layout_for(problem, given.segments),
        seed=given.seed,
        slots=Adam.slots,
        timing=given.timing,
        wire_dtype=options["wire_dtype"],
    )
    before = problem.score({name: values[None] for name, values in problem.start().items()})
    decay = DECAYS[given.decay]
    study = SimulatedTraining(
        simulation, problem, Adam(), lambda step: given.rate * decay(step / given.steps)
    )
    (last,) = filter(None, study.run(given.steps, given.steps))
    found = asdict(last) | {"loss_before": float(before.losses[0])}
    return {name: [round(value, 5)] for name, value in found.items() if np.isfinite(value)}
