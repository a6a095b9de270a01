"""How are the gradients of all nodes averaged, exactly or in fewer bits?

``round.py`` has the whole all-reduce, from top to bottom. It cuts the gradients by ``buckets.py``
and ``parts.py``, computes by ``stages.py``, and sends by ``carrier.py``. The stages are C loops on
a CPU (``host.py``), and Triton kernels on a GPU (``gpu.py``, ``kernels.py``).
``gpu_collectives.py`` is the same round with NCCL as its carrier. ``error_check.py`` finds the
tensors that need more bits.
"""
