"""Each paper's method trains as its reference does, on three nodes and with a user's settings."""

from __future__ import annotations

import paper_methods as papers
import pytest
import torch
from rank import Rank
from ranks import THREE_NODES, on_ranks

import gossip_hvd.torch as hvd


@pytest.mark.oldest
@on_ranks(THREE_NODES)
def test_each_papers_method_gives_the_weights_of_its_reference(me: Rank) -> None:
    targets = torch.from_numpy(papers.targets_of(me.rank))
    for method in papers.PAPERS:
        vectors = torch.tensor(papers.START).split(papers.SIZES)
        model = torch.nn.ParameterList(vector.clone() for vector in vectors)
        optimizer = torch.optim.SGD(model.parameters(), papers.RATE, papers.MOMENTUM)
        hvd.DistributedOptimizer(optimizer, model.named_parameters(), **papers.options_of(method))
        for _ in range(papers.STEPS):
            optimizer.zero_grad()
            loss = torch.nn.functional.mse_loss(torch.cat([*model]), targets)
            optimizer.gossip.report_loss(loss)
            loss.backward()
            optimizer.step()
        weights = torch.cat([*model]).detach().numpy()
        papers.assert_as_the_reference(me, method, weights, optimizer.gossip.layout)
