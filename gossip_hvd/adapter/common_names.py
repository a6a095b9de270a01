"""The public names that are the same objects in every adapter."""

# ruff: noqa: I001
from gossip_hvd.adapter.observing import observe as observe
from gossip_hvd.job.batches.speeds import weigh_by_samples as weigh_by_samples
from gossip_hvd.errors import (
    ConfigError as ConfigError,
    GossipError as GossipError,
    PeerLostError as PeerLostError,
    StallError as StallError,
)
from gossip_hvd.job.ranks import (
    cross_rank as cross_rank,
    cross_size as cross_size,
    is_main_process as is_main_process,
    local_rank as local_rank,
    local_size as local_size,
    node as node,
    node_rank as node_rank,
    node_size as node_size,
    nodes as nodes,
    rank as rank,
    size as size,
)
from gossip_hvd.job.session import (
    end_of_iteration as end_of_iteration,
    is_initialized as is_initialized,
    on_terminate as on_terminate,
    shutdown as shutdown,
)
from gossip_hvd.job.stopping import request_stop as request_stop
