"""Sends single tensors between ranks, by Horovod, ``torch.distributed`` or this library."""
