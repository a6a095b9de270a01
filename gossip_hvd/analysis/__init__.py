"""What will a job do, and what has it done?

Tools for analysis, none of which is imported to train: ``simulate`` and ``simulation`` run methods
on virtual nodes, ``costs`` predicts the time of a step, ``measure`` benchmarks a cluster, and
``report`` reads the files of an observed run.
"""
