"""The methods of the three papers against Horovod, in whole runs on real ranks."""
