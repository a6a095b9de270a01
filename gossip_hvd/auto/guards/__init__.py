"""Which candidates would train this script worse than Horovod does?

Each guard of gossip subscribes to a model's ``StepSampler``, and reports a ``Finding``. A job that
chooses its method then avoids gossip; with a named method the guard warns instead. ``rounding.py``
acts on what the quantized all-reduce finds out about its own error.
"""
