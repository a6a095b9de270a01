"""Faults of ranks that cannot write, that change logging or the excepthook, or that fork."""

from __future__ import annotations

from fault import GONE, NEVER, RAISED, SHORT_TIMEOUTS, TWO_NODES, Fault

LOST = """
def lost():
    mark()
    sys.stdout = open("/dev/full", "w")
    print("this stays in the buffer")
    raise LookupError("the data of rank one is gone")
"""

QUIET = """
import logging.config
def quiet():
    mark()
    logging.config.dictConfig({"version": 1})
    if hvd.rank() == 1:
        time.sleep(60)
try:
    train(4000, 20, quiet, ranks=(0, 1))
except BaseException:
    time.sleep(60)
"""

HOOKED = """
def hooked():
    mark()
    sys.excepthook = lambda kind, error, trace: tell("the program's own hook:", error)
    raise LookupError("the data of rank one is gone")
"""

ORDER = """
hvd.init(node_size=1)
def wrapped(width):
    model = torch.nn.Linear(3, width)
    return model, hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1),
                                           model.named_parameters(), method="gossip")
pairs = [wrapped(2), wrapped(5), wrapped(3)][: 2 if hvd.size() == 2 else 3]
for model, optimizer in pairs:
    optimizer.zero_grad()
    model(torch.ones(4, 3)).sum().backward()
order = pairs if hvd.rank() % 2 == 0 else pairs[::-1]
mark()
for model, optimizer in order:
    optimizer.step()
"""

TENSORFLOW = """
import keras, numpy
import gossip_hvd.keras as hvd
class Sleep(keras.callbacks.Callback):
    def on_train_batch_begin(self, batch, logs=None):
        if batch == 3 and hvd.rank() == 1:
            mark()
            time.sleep(100)
hvd.init(node_size=2)
model = keras.Sequential([keras.layers.Dense(2)])
model.compile(hvd.DistributedOptimizer(keras.optimizers.SGD(0.01)), "mse")
x = numpy.ones((64, 3), "float32")
model.fit(x, x[:, :2], batch_size=8, verbose=0, callbacks=[Sleep()])
"""

OUTPUT: tuple[Fault, ...] = (
    Fault("exception while stdout is full", f"{LOST}train(4000, 20, lost)", 1, RAISED),
    Fault(
        "exception where the program has replaced the excepthook",
        f"{HOOKED}train(4000, 20, hooked)",
        1,
        r"(?s)the program's own hook: the data of rank one is gone.*"
        r"gossip_hvd: rank 1 raised; the job ends\. LookupError: the data of rank one",
    ),
    Fault(
        "a stall that the program catches, where its settings of logging have disabled all loggers",
        QUIET,
        75,
        r"gossip_hvd: no progress for \d+ s on host \S+: rank 0 .* The job ends\.",
        environ=SHORT_TIMEOUTS,
    ),
    Fault(
        "two optimizers that are stepped in another order on another rank",
        ORDER,
        1,
        r"(?s)(?=.*gossip_hvd: OrderError: ranks step their optimizers in different orders)"
        r"(?=.*errors\.OrderError: ranks step their optimizers in different orders)"
        r"(?=.*rank 0 waits in the step of optimizer 1 \(gossip_hvd\.0\) for rank 1)"
        r"(?=.*rank 1 waits in the step of optimizer 2 \(gossip_hvd\.1\) for rank 0)"
        r"(?=.*OrderError: ).*Step the optimizers in the same order on every rank\.",
    ),
    Fault(
        "a stall in Keras's fit on TensorFlow, with a limit below the time of the warning",
        TENSORFLOW,
        75,
        r"no progress for \d+ s on host \S+: rank 0",
        environ=SHORT_TIMEOUTS | {"GOSSIP_HVD_STALL_WARNING": "60", "KERAS_BACKEND": "tensorflow"},
    ),
    Fault(
        "a rank that leaves early, where Horovod's stall check is off",
        "del os.environ['GOSSIP_HVD_STALL_TIMEOUT']\n"
        f"train(4000, 20, lambda: (mark(), sys.exit(0)), {TWO_NODES})",
        75,
        GONE,
        environ={"HOROVOD_STALL_CHECK_DISABLE": "1"},
    ),
    Fault(
        "a rank that waits for longer than Horovod's limit",
        "del os.environ['GOSSIP_HVD_STALL_TIMEOUT']\n"
        "train(4000, 20, lambda: (mark(), time.sleep(60)))",
        75,
        r"StallError: no progress for \d+ s on host \S+: rank 0",
        environ={
            "HOROVOD_STALL_CHECK_TIME_SECONDS": "3",
            "HOROVOD_STALL_SHUTDOWN_TIME_SECONDS": "6",
        },
    ),
)

CHILDREN = """
import multiprocessing.util
import torch._prims.rng_prims  # The generators of the DataLoader's workers need it.
fork = multiprocessing.get_context("fork")
# A DataLoader's worker that ends while it creates its temporary folder leaves a file there. After
# this call all children use the folder of this process, which deletes it.
multiprocessing.util.get_temp_dir()

def code_of(what):
    # Call `what` in a child of os.fork; returns the child's exit code, or None if it does not end.
    child = os.fork()
    if not child:
        what()
        sys.exit(0)
    until = time.monotonic() + 40
    while time.monotonic() < until:
        found, status = os.waitpid(child, os.WNOHANG)
        if found:
            return os.waitstatus_to_exitcode(status)
        time.sleep(0.01)
    os.kill(child, signal.SIGKILL)
    os.waitpid(child, 0)

def raises():
    raise ValueError("in the child")

def interrupted():
    os.kill(os.getpid(), signal.SIGINT)
    time.sleep(40)

def ends():
    hvd.shutdown()
    os.kill(os.getpid(), signal.SIGTERM)
    time.sleep(40)

def refused():
    assert (hvd.rank(), hvd.size()) == (me, 2)
    calls = [hvd.barrier, lambda: hvd.allreduce(torch.ones(2)), optimizer.step, hvd.init,
             lambda: hvd.broadcast_object(3), optimizer.gossip.average_parameters]
    for call in calls:
        try:
            call()
        except hvd.ConfigError as error:
            assert f"is a forked child of rank {me}" in str(error)
        else:
            os._exit(9)

def sleeper():
    return fork.Process(target=time.sleep, args=(60,), daemon=True)

def check_terminate():
    for pause in [0] * 10 + [0.1]:
        child = sleeper()
        child.start()
        time.sleep(pause)
        child.terminate()
        child.join(40)
        assert child.exitcode == -signal.SIGTERM, child
    with fork.Pool(2) as pool:
        pool.map_async(time.sleep, [60, 60])
    # The same from a thread, because os.fork makes this thread the child's main thread.
    codes = []
    thread = threading.Thread(target=lambda: codes.append(code_of(ends)))
    thread.start()
    thread.join()
    assert codes == [-signal.SIGTERM], codes

hvd.init(node_size=1)
me = hvd.rank()
model = torch.nn.Linear(3, 2)
optimizer = hvd.DistributedOptimizer(torch.optim.SGD(model.parameters(), lr=0.1),
                                     model.named_parameters(), method="gossip")
def step():
    optimizer.zero_grad()
    model(torch.ones(4, 3)).sum().backward()
    optimizer.step()
step()
if me == 0:
    check_terminate()
    hvd.on_terminate(lambda: None)
    check_terminate()
    codes = [code_of(one) for one in (raises, interrupted, ends, refused, lambda: sys.exit(3))]
    assert codes == [1, -signal.SIGINT, -signal.SIGTERM, 0, 3], codes
    try:
        os.kill(os.getpid(), signal.SIGINT)
        time.sleep(40)
    except KeyboardInterrupt:
        tell("the rank itself can still be interrupted")
    sys.excepthook = (lambda before: lambda *error: before(*error))(sys.excepthook)
    assert code_of(raises) == 1
    loader = torch.utils.data.DataLoader(Data(False), 4, num_workers=2)
    next(iter(loader))
    sleeper().start()
else:
    hvd.on_terminate(lambda: None)
step()
hvd.shutdown()
tell("rank", me, "has ended; records:", os.listdir(os.environ["GOSSIP_HVD_RECORD_DIR"])
     if os.path.exists(os.environ["GOSSIP_HVD_RECORD_DIR"]) else [])
"""

OUTPUT += (
    Fault(
        "children that raise, are interrupted, terminated, or end by themselves",
        CHILDREN,
        0,
        r"(?s)(?=.*the rank itself can still be interrupted)(?=.*rank 0 has ended; records: \[\])"
        r".*rank 1 has ended; records: \[\]",
        environ=NEVER,
    ),
)
