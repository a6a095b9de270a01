"""What ``run`` adds to the processes of a program that it starts; see ``supervisor/startup.py``.

- ``hugging_face.py`` and ``lightning.py`` add the adapters that a script would add by hand.
- ``announcing.py`` and the two ``*_screen.py`` print the start, and log the job's status.
- ``other_programs.py`` stops every other program at its first optimizer step.
- ``training.py`` has what both share: the options of ``run``, and the marker on the disk.
- ``beginning.py`` decides whether a training resumes, begins anew, or does not begin.
- ``lightning_launch.py`` adapts how Lightning starts its processes.
"""
