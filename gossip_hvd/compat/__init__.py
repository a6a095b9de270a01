"""What keeps programs and files of earlier releases working?

``moved`` forwards old names of modules, ``old_members`` those of ``optimizer.gossip``. ``state_v1``
and ``saved_layout`` read older gossip states.
"""
