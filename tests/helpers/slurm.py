"""A real Slurm cluster on the testbed's hosts, with its own configuration, key and daemons."""

from __future__ import annotations

import os
import shlex
import shutil
import stat
import subprocess
import tempfile
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path

from launch import SLOWER

from benchmarks.testbed import Testbed

PACKAGES = "slurmctld slurmd slurm-client munge libpmix-dev"

CONFIGURATION = """
ClusterName=tests
SlurmctldHost=slurm0
SlurmUser=root
NodeName=slurm[0-2] CPUs=64 RealMemory=262144 Gres=gpu:2
GresTypes=gpu
PartitionName=all Nodes=ALL Default=YES
# Jobs share hosts, whatever the real number of cores.
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU_Memory
DefMemPerCPU=4096
SlurmdParameters=config_overrides
# No cgroups, which containers do not allow. Slurm still binds a job to its cores, which it maps to
# the real ones in turn, and kills it if it uses more than its memory.
ProctrackType=proctrack/linuxproc
TaskPlugin=task/affinity
JobAcctGatherType=jobacct_gather/linux
JobAcctGatherParams=OverMemoryKill
JobAcctGatherFrequency=task=2
PluginDir={plugins}
# A requeued job waits until its credential has expired.
AuthInfo=socket={state}/munge.socket,cred_expire=10
SchedulerParameters=batch_sched_delay=0,sched_interval=1
MailProg=/bin/true
StateSaveLocation={state}
SlurmctldPidFile={state}/slurmctld.pid
SlurmdPidFile={state}/%n/slurmd.pid
SlurmdSpoolDir={state}/%n
TmpFS={state}/%n
"""


def wait_until(condition, describe, limit=120):
    deadline = time.monotonic() + limit * SLOWER
    while not condition():
        assert time.monotonic() < deadline, describe()
        time.sleep(0.5)


class Cluster:
    """Runs Slurm's commands on the first host."""

    def __init__(self, hosts: Testbed, configuration: Path):
        self._hosts = hosts
        self.environ = os.environ | {"SLURM_CONF": f"{configuration}"}

    def run(self, *words, environ=None) -> str:
        command = self._hosts.command([f"{word}" for word in words])
        variables = self.environ | (environ or {})
        done = subprocess.run(command, env=variables, capture_output=True, text=True, timeout=120)
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    def submit(self, folder: Path, *arguments, environ=None) -> Job:
        options = ["--parsable", f"--chdir={folder}", "--open-mode=append"]
        return Job(self, self.run("sbatch", *options, *arguments, environ=environ), folder)

    def cancel_all(self):
        self.run("scancel", "--partition=all")
        wait_until(lambda: not self.run("squeue", "--noheader"), lambda: self.run("squeue"))


class Job:
    """A submitted batch job."""

    def __init__(self, cluster: Cluster, number: str, folder: Path):
        self.id = number
        self._cluster = cluster
        self._output = folder / f"slurm-{number}.out"

    @property
    def text(self):
        return self._output.read_text(errors="replace") if self._output.exists() else ""

    def has_ended(self):
        return not self._cluster.run("squeue", "--noheader", f"--jobs={self.id}")

    def wait_for(self, text, count=1):
        wait_until(lambda: self.text.count(text) >= count or self.has_ended(), lambda: self.text)
        assert self.text.count(text) >= count, self.text

    def ends(self, state="COMPLETED"):
        wait_until(self.has_ended, lambda: self.text)
        record = self._cluster.run("scontrol", "show", "job", self.id)
        assert f"JobState={state}" in record, f"{record}\n{self.text}"
        return self


@contextmanager
def running_cluster():
    """Start three hosts, which have no route to the outside, and remove them afterwards."""
    for program in ("slurmctld", "slurmd", "slurmstepd", "sbatch", "munged"):
        assert shutil.which(program), f"{program} is missing: apt-get install {PACKAGES}"
    # Debian's packages may also be unpacked into a folder on PATH; only PMIx must be installed.
    prefix = Path(shutil.which("slurmd")).resolve().parents[1]
    plugins = next(prefix.glob("lib*/**/select_cons_tres.so")).parent
    with ExitStack() as stack:
        state = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="slurm")))
        hosts = stack.enter_context(Testbed(3, name="slurm", network=41))
        (state / "slurm.conf").write_text(CONFIGURATION.format(state=state, plugins=plugins))
        (state / "cgroup.conf").write_text("CgroupPlugin=cgroup/v1\n")  # v2 needs systemd.
        for number in range(2):  # Slurm takes any device file for a GPU.
            os.mknod(state / f"gpu{number}", stat.S_IFCHR | 0o600, os.stat(os.devnull).st_rdev)
        (state / "gres.conf").write_text(f"Name=gpu File={state}/gpu[0-1]\n")
        cluster = Cluster(hosts, state / "slurm.conf")
        cluster.run("mungekey", "--create", f"--keyfile={state}/munge.key")
        files = [f"--{kind}-file={state}/munge.{kind}" for kind in ("key", "pid", "log", "seed")]
        cluster.run("munged", "--force", f"--socket={state}/munge.socket", *files)
        cluster.run("slurmctld", "-L", state / "slurmctld.log")
        for host in hosts.hosts:
            (state / host).mkdir()
            options = ["-N", host, "-L", f"{state}/{host}.log", "-d", shutil.which("slurmstepd")]
            daemon = shlex.join(["slurmd", *options])
            script = f"mount -t tmpfs shm /dev/shm && {daemon}"  # in the host's mount namespace
            subprocess.run(
                hosts.command(["sh", "-c", script], host), env=cluster.environ, check=True
            )
        wait_until(
            lambda: cluster.run("sinfo", "--noheader", "--states=idle", "--format=%D") == "3",
            lambda: [log.read_text() for log in state.glob("*.log")],
        )
        yield cluster
