"""One configuration on one machine, and the same command under ``run --same-batch`` on two hosts.

- ``fine_tune.py`` is the program, which knows nothing of gossip_hvd.
- ``runs.py`` starts one run, and ``__main__.py`` stores the runs and writes their table.
"""
