"""An all-reduce on a fast link sends one request for each peer and stage, and keeps its bits."""

import math
from collections import Counter
from unittest import mock

import torch
from rank import Rank
from ranks import Job, on_ranks

import gossip_hvd.torch as hvd
from gossip_hvd.transport import traffic
from gossip_hvd.transport.exchange import WHOLE_STAGE, Exchange

STAGES = 2


def train(me, options, unpaced_rate):
    """Return the final weights, and how often the last step has requested each end of a piece."""
    torch.manual_seed(0)
    model = torch.nn.Sequential(*(torch.nn.Linear(512, 512) for _ in range(3)))
    sgd = torch.optim.SGD(model.parameters(), lr=0.1)
    optimizer = hvd.DistributedOptimizer(sgd, model.named_parameters(), **options)
    torch.manual_seed(me.rank)
    spy = mock.create_autospec(Exchange._send_request, side_effect=Exchange._send_request)
    with (
        mock.patch.multiple(traffic, UNPACED_RATE=unpaced_rate, UNPACED_SECONDS=math.inf),
        mock.patch.object(Exchange, "_send_request", spy),
    ):
        for _ in range(4):
            spy.reset_mock()
            optimizer.zero_grad()
            model(torch.randn(4, 512)).square().mean().backward()
            optimizer.step()
    optimizer.gossip.close()
    weights = torch.nn.utils.parameters_to_vector(model.parameters())
    return weights, Counter(call.args[-1] for call in spy.call_args_list)


@on_ranks([Job(3)])
def test_the_weights_do_not_depend_on_which_ranks_find_their_link_fast(me: Rank):
    for options in {"method": "allreduce"}, {"recipe": "accurate", "bits": 4}:
        expected, _ = train(me, options, math.inf)
        for is_fast in True, me.rank == 1:
            weights, requests = train(me, options, 0 if is_fast else math.inf)
            assert torch.equal(weights, expected)
            if is_fast:
                assert requests == {WHOLE_STAGE: STAGES * (me.size - 1)}
            else:
                assert requests.total() > requests[WHOLE_STAGE] == 0
