"""The time of a step against the rate of the link: gossip_hvd, Horovod, DDP and the limit."""
