"""Which candidates would train this script worse than Horovod does?

Each guard subscribes to a model's ``StepSampler``, and reports a ``Finding``. A job that chooses
its method then avoids those candidates; with a named method the guard warns instead.
"""
