"""How does ``run`` train a program that knows nothing of this library?

- ``command_check.py`` refuses a mistyped command.
- ``secret.py`` finds, makes or asks for the job's secret.
- ``program.py`` starts the command, passes signals on, restarts it, and says how it has ended.
- ``other_machines.py`` tells that to the other machines.
- ``job_search.py`` looks for the job that this machine has lost.
- ``signals.py`` receives the signals, and tells which of them the program has not received itself.
- ``injection.py`` prepares the environment in which each Python of the command runs ``startup.py``.
- ``startup.py`` waits for the import of a framework, and then calls ``trainers/automatic/``.
- ``keras_programs.py`` stops a Keras program that would train alone.
- ``display.py`` turns the job's status into a table, and its totals into the last line.

The check before the program starts is ``rendezvous/preflight.py``, and the files that all these
processes share are described in ``anywhere/rendezvous/run_folder.py``.
"""
