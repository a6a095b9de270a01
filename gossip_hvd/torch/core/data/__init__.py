"""Divides each step's samples among ranks that differ in batch size or speed.

Each machine keeps its batch:

- ``batch_sampler.py`` divides epochs by declared speeds, and ``balanced.py`` by measured ones.
- ``job/shares.py`` has the arithmetic, and ``adapter/speeds.py`` lets the ranks agree on it.

The machines divide the steps of one machine (``same_batch``):

- ``same_batch.py`` does so for trainers, and ``same_batch_sampler.py`` for a program's own loop.
- ``job/step_division.py`` has the arithmetic, and ``row_check.py`` compares the machines' rows.
- ``deferred.py`` loads only a machine's own rows, and ``batches.py`` selects them from a stream.
- ``random_state.py`` gives all machines one order of data, and each its own noise.
"""
