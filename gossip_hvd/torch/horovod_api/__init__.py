"""Horovod's interface for PyTorch, which a script gets by ``import gossip_hvd.torch as hvd``.

Names, arguments and errors are Horovod's. Horovod does the work of an operation if it knows all
ranks that take part, otherwise ``gossip_hvd.collectives`` does. ``names.py`` lists what is public.
"""
