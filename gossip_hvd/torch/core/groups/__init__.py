"""The process groups and device meshes of ``torch.distributed``, under torchrun and under MPI."""
