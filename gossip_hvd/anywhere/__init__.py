"""How do machines train together without Horovod, or although some of them are lost?

This folder builds on the plug-in, which reaches it only through ``backend.py``.

    supervisor/   how ``run`` starts an unchanged program, and restarts it
    rendezvous/   how machines find each other; the launcher
    sockets/      what replaces MPI between them
    elastic/      fault tolerance
    ddp/          ``attach``, for scripts with ``DistributedDataParallel``
    trainers/     Hugging Face's trainers, Lightning, Accelerate, and Keras's ``fit``
    loop/         makes the training loops of all machines one loop
    data/         divides their batches, and compares their data
    terminal/     what each machine shows
"""
