"""Whole runs on real ranks against Horovod: the papers' methods, a slow link, and late machines."""
