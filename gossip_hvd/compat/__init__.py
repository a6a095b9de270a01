"""What keeps programs and files of earlier releases working?

``moved`` forwards old names of modules, ``old_members`` those of ``optimizer.gossip``.
Older gossip states are read by ``engine/saving/state_v1.py`` and ``adapter/saved_layout.py``.
"""
