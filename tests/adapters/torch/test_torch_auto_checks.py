"""The checks of ``method="auto"`` last as long as the job, and cost nothing in the host's steps."""

from __future__ import annotations

from pydoc_data.topics import topics
from unittest import mock

import horovod.torch as horovod
import pytest
import torch
from findings import findings
from rank import Rank
from ranks import Job, on_ranks
from scripted import scripted
from slow_link import slow_link
from torch import nn
from torch.nn import functional

import gossip_hvd.torch as hvd
from gossip_hvd.auto.candidates import ALL_REDUCES
from gossip_hvd.auto.findings import (
    CLIPPING,
    DATA_SKEW,
    DRIFT,
    RARE_ROWS,
    SHARED_UPDATES,
    SHUFFLED_DATA,
)
from gossip_hvd.auto.guards.data_skew import DataSkew
from gossip_hvd.auto.policy import TRIAL
from gossip_hvd.torch.core.checks import checked_steps
from gossip_hvd.torch.core.checks.local_parameters import GradientMarks

pytestmark = pytest.mark.large_model


class Training:
    """Trains a network with Adam; subclasses have the network and its loss."""

    def __init__(self, me, kind=torch.optim.Adam, *, by_horovod=False, **options):
        torch.manual_seed(0)
        self.me, self.model = me, self.network()
        optimizer, named = kind(self.model.parameters(), 3e-3), self.model.named_parameters()
        if by_horovod:
            self.optimizer = horovod.DistributedOptimizer(optimizer, named)
        else:
            self.optimizer = hvd.DistributedOptimizer(optimizer, named, method="auto", **options)
        torch.manual_seed(1 + me.rank)

    @property
    def gossips(self):
        return not self.optimizer.gossip.method.needs.replicated

    def train(self, steps):
        for _ in range(steps):
            self.optimizer.zero_grad()
            self.loss().backward()
            self.before_step()
            self.optimizer.step()
            self.me.settle()  # The samples of the checks have arrived by the next step.
        return self

    def before_step(self):
        pass


class Classes(Training):
    """With ``is_skewed`` each rank has classes of its own."""

    is_skewed = False

    def network(self):
        self.centres = torch.randn(16, 32) / 2
        hidden = nn.Linear(32, 64), nn.ReLU(), nn.Linear(64, 64), nn.ReLU()
        return nn.Sequential(*hidden, nn.Linear(64, 16))

    def loss(self):
        labels, share = torch.randint(16, (32,)), 16 // self.me.size
        if self.is_skewed:
            labels = labels % share + share * self.me.rank
        logits = self.model(self.centres[labels] + torch.randn(32, 32))
        return functional.cross_entropy(logits, labels)


class Words(Training):
    """Learns the meanings of words, of which a batch has few."""

    def network(self):
        self.meanings = torch.randn(1000, 8)
        model = nn.Sequential(nn.Embedding(1000, 8), nn.Linear(8, 64), nn.Linear(64, 8))
        model[0].weight.data = 0.03 * (self.meanings + 2 * torch.randn(1000, 8))
        return model

    def loss(self, words=None):
        words = torch.randint(1000, (32,)) if words is None else words
        return functional.mse_loss(self.model(words), self.meanings[words])


@on_ranks([Job(2)])
def test_skew_that_begins_late_is_found_under_gossip_also_between_joins(me: Rank) -> None:
    for epoch in (300, 5):
        with scripted({1: "allreduce", 12: "gossip"}), findings() as found:
            run = Classes(me)
            for step in range(1, 301):
                run.is_skewed = step > 210
                run.train(1)
                if step % epoch == 0:
                    hvd.join()
        assert me.rank or 210 < found[DATA_SKEW] <= 210 + 85, found
        assert me.rank or found.keys() == {SHUFFLED_DATA, DATA_SKEW}, found
        run.optimizer.gossip.close()
        del run


class Regression(Training):
    """Its inputs have a mean, so that one direction is steep."""

    def network(self):
        self.teacher = torch.randn(64, 128) / 8
        return nn.Linear(64, 128)

    def loss(self):
        inputs = torch.rand(64, 64)
        labels = inputs @ self.teacher + 0.3 * torch.randn(64, 128)
        return functional.mse_loss(self.model(inputs), labels)


@on_ranks([Job(4)])
def test_gossip_ends_when_the_replicas_drift_and_all_reduce_goes_on_from_their_mean(me: Rank):
    with slow_link(1.0, 12.0), findings() as found:
        run = Regression(me, lambda weights, _: torch.optim.SGD(weights, 1.0), timing="delayed")
        assert run.train(120).gossips
        assert DRIFT not in found
        run.optimizer.param_groups[0]["lr"] = 5.5
        assert not run.train(80).gossips
    assert me.rank or 120 < found[DRIFT] <= 160, found
    assert len(set(me.gather(run.model.weight.detach().numpy().tobytes()))) == 1
    assert run.loss() < 0.15


@on_ranks([Job(4)])
def test_a_rate_that_gossip_does_not_bear_ends_its_trial_before_the_loss_shows_it(me: Rank) -> None:
    with slow_link(1.0, 12.0), findings() as found:
        run = Regression(me, lambda weights, _: torch.optim.SGD(weights, 5.0), timing="delayed")
        losses = {step: run.loss().item() for step in range(80) if run.train(1).gossips}
    assert me.rank or found[DRIFT] <= min(losses) + 7, (found, losses)
    assert 0 < len(losses) <= TRIAL
    assert max(losses.values()) < 2 * losses[min(losses)], losses


@on_ranks([Job(2)])
def test_clipping_by_value_under_sgd_is_found_in_the_first_steps_of_gossip(me: Rank) -> None:
    class Clipped(Classes):
        def before_step(self):
            nn.utils.clip_grad_value_(self.model.parameters(), 1e-3)

    with scripted({1: "allreduce", 12: "gossip"}), findings() as found:
        Clipped(me, torch.optim.SGD).train(24)
    assert 12 < found[CLIPPING] <= 24, found


@on_ranks([Job(2)])
def test_only_our_all_reduce_is_sampled_and_densely_until_the_verdict(me: Rank) -> None:
    schedule = {1: "host", 40: "allreduce", 44: "host", 70: "allreduce"}
    reads = mock.patch.object(checked_steps, "select", wraps=checked_steps.select)
    tables = mock.patch.object(checked_steps, "used_rows", wraps=checked_steps.used_rows)
    with scripted(schedule), findings() as found, reads as select, tables as used_rows:
        run, sampled = Classes(me, lambda weights, _: torch.optim.Adam(weights, 1e-6)), []
        for step in range(1, 121):
            calls = select.call_count + used_rows.call_count
            run.train(1)
            sampled += [step] * (select.call_count + used_rows.call_count > calls)
    assert [step for step in sampled if 1 < step <= 72] == [41, 42, 43, 44, 71, 72], sampled
    assert me.rank or 71 <= found[SHUFFLED_DATA] <= 74
    assert 5 <= sum(step > 80 for step in sampled) <= 7


class GPT2(nn.Module):
    """Two blocks, with tied embeddings of 128 characters, and GPT-2's initialization."""

    def __init__(self):
        super().__init__()
        self.tokens, self.positions = nn.Embedding(128, 32), nn.Embedding(32, 32)
        options = {"activation": "gelu", "batch_first": True, "norm_first": True}
        blocks = (nn.TransformerEncoderLayer(32, 2, 128, **options) for _ in range(2))
        self.blocks, self.norm = nn.ModuleList(blocks), nn.LayerNorm(32)
        for matrix in (p for p in self.parameters() if p.dim() == 2):
            nn.init.normal_(matrix, std=0.02)

    def forward(self, text):
        hidden = self.tokens(text) + self.positions.weight
        for block in self.blocks:
            hidden = block(hidden, torch.ones(32, 32, dtype=torch.bool).triu(1))
        return self.norm(hidden) @ self.tokens.weight.T


@on_ranks([Job(2), Job(4)])
def test_shuffled_text_for_a_small_gpt2_gets_its_verdict(me: Rank) -> None:
    text = " ".join(" ".join(topics.values()).split()).encode("ascii", "ignore")
    rows = torch.tensor(list(text[: 33 * 3200])).view(-1, 33)

    class Text(Training):
        network = staticmethod(GPT2)

        def loss(self):
            batch = rows[torch.randint(len(rows), (8,))]
            logits = self.model(batch[:, :-1])
            return functional.cross_entropy(logits.flatten(0, 1), batch[:, 1:].flatten())

    with scripted({1: "allreduce"}), findings() as found:
        Text(me).train(12)
    assert me.rank or found.keys() == {SHUFFLED_DATA}, found
    assert me.rank or found[SHUFFLED_DATA] <= 10


@on_ranks([Job(2)])
def test_rare_rows_and_divided_updates_are_found_before_the_verdict(me: Rank) -> None:
    class Divided(Classes):
        def before_step(self):
            self.model[2 * me.rank].weight.grad = None

    for kind, topic in (Words, RARE_ROWS), (Divided, SHARED_UPDATES):
        with (
            scripted({1: "allreduce"}),
            findings() as found,
            mock.patch("gossip_hvd.messages.warn"),
        ):
            kind(me).train(12)
        assert me.rank or found.keys() == {topic}, found


@on_ranks([Job(2, "world")])
def test_a_table_that_is_unfrozen_later_learns_as_with_horovod(me: Rank) -> None:
    with slow_link(1.0, 12.0):
        run, frozen_steps = Words(me), 0
        run.model[0].requires_grad_(False)
        while not run.gossips:
            run.train(1)
            frozen_steps += 1
            assert frozen_steps < 200
        run.model[0].requires_grad_(True)
        assert not run.train(20).gossips
        steps = round(150 * ALL_REDUCES["five-levels"].more_steps)  # as the job has counted them
        assert not run.train(steps - 20).gossips
    control = Words(me, by_horovod=True)
    for steps in (frozen_steps, 150):
        for _ in range(steps):  # Horovod's optimizer cannot unfreeze a parameter.
            control.optimizer.zero_grad()
            control.loss().backward()
            control.optimizer.synchronize()
            if steps != 150:
                control.model[0].weight.grad = None
            with control.optimizer.skip_synchronize():
                control.optimizer.step()
    words = torch.arange(1000)
    assert run.loss(words) < 1.15 * control.loss(words)


@on_ranks([Job(2)])
def test_a_table_whose_rows_become_rare_later_is_found(me: Rank) -> None:
    class Growing(Words):
        vocabulary = 8

        def loss(self):
            return super().loss(torch.randint(self.vocabulary, (32,)))

    with scripted({1: "allreduce", 12: "gossip"}), findings() as found:
        run = Growing(me).train(50)
        run.vocabulary = 1000
        run.train(40)
    assert me.rank or 50 < found[RARE_ROWS] <= 50 + 36, found


@on_ranks([Job(2)])
def test_rare_rows_are_found_if_frequent_words_have_half_of_the_gradient(me: Rank) -> None:
    table = nn.Embedding(1000, 8)
    optimizer = torch.optim.Adam(table.parameters())
    with scripted({1: "allreduce"}), findings() as found:
        hvd.DistributedOptimizer(optimizer, table.named_parameters(), method="auto")
        for step in range(6):
            words = torch.tensor([*range(9 * step, 9 * step + 9), 999, 999, 999])
            optimizer.zero_grad()
            table(words).sum().backward()
            optimizer.step()
    assert me.rank or RARE_ROWS in found, found


@on_ranks([Job(2)])
def test_a_check_that_fails_rules_gossip_out(me: Rank) -> None:
    fails = mock.patch.object(DataSkew, "on_job_sample", side_effect=KeyError)
    with scripted({1: "allreduce"}), fails:
        run = Classes(me)
        run.train(4)
    cause = run.optimizer.gossip._model.factory.evidence.against_gossip
    assert me.rank or f"its check {DATA_SKEW!r} has failed" in cause


@on_ranks([Job(2)])
def test_an_error_in_a_check_of_pytorch_disables_only_that_check(me: Rank) -> None:
    with mock.patch.object(GradientMarks, "on_reduction", side_effect=KeyError) as broken:
        sampler = Classes(me).train(3).optimizer.gossip._training.sampler
    assert broken.call_count == 1
    assert [*sampler.errors] == [GradientMarks.topic]
