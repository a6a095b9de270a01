"""Divides each step's samples among ranks that differ in batch size or speed.

``job/batches/`` says who computes what, and measures the machines.

Samplers divide an epoch of indices, all by the functions of ``torch/core/data/epochs.py``:

- ``batch_sampler.py`` keeps each machine's batch, and ``same_batch_sampler.py`` a global one, whose
  shares follow measured speeds. ``short_step.py`` divides an epoch's last step.
- ``batch_norms.py`` finds out whether the model can train on a single row.

Under a trainer, ``same_batch`` divides the batches that any loader makes for one machine:

- ``same_batch.py`` has the protocol, ``step_reader.py`` loads, and ``step_weights.py`` weighs.
- ``row_check.py`` compares the machines' rows.
- ``deferred.py`` loads only a machine's own rows, and ``batches.py`` selects them from a stream.
- ``random_state.py`` gives all machines one order of data, and each its own noise.
- ``skipped_batches.py`` lets all machines skip a batch that one skips.

Machines compare their data before they train:

- ``fingerprint.py`` tells whether they are the same.
- ``overlap.py`` warns if they nearly are, by a sample (``row_sample.py``, ``row_keys.py``).
"""
