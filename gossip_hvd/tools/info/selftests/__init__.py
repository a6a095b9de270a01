"""The training runs of ``python -m gossip_hvd info --check``, with and without Horovod."""
