"""What did a job spend its time on?

Every model has a ``Recorder`` (``transport/recorder.py``), which is told of every event of its
transfers. If somebody observes, the recorder also keeps them in a list, ``heard``; if not, that
costs one comparison an event. ``account`` reads the lists and says what each step and each round
took; ``steps`` counts the steps, and ``waits`` adds the waits that leave no event. ``observation``
tells this to a file (``lines``), to TensorBoard and to the user's callback. ``tools/report`` reads
these files. ``profiling.py`` shows the same parts of a step to ``torch.profiler`` and Nsight.
"""
