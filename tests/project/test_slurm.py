"""The job scripts of ``examples/clusters`` and the manual's commands, on a real Slurm."""

from __future__ import annotations

import json
import os
import re

import pytest
from launch import PROGRAMS, ROOT
from slurm import running_cluster, wait_until

from gossip_hvd.anywhere.sockets.secret import new_secret

pytestmark = [pytest.mark.slurm, pytest.mark.slow]

EXAMPLES = ROOT / "examples"
SCRIPTS = EXAMPLES / "clusters"
TRAINERS = PROGRAMS / "slurm_trainers.py"
TWO_TASKS = ("--nodes=2", "--ntasks-per-node=1")
MEETING = {"GOSSIP_HVD_MEET": "slurm0:29400", "GOSSIP_HVD_SECRET": new_secret()}


@pytest.fixture(scope="module")
def cluster():
    with running_cluster() as one:
        yield one


@pytest.fixture
def slurm(cluster):
    yield cluster
    cluster.cancel_all()


@pytest.mark.parametrize("end", ["CANCELLED", "TIMEOUT"])
@pytest.mark.parametrize("launcher", ["script", "pmix"])
def test_a_horovod_script_saves_at_the_end_and_resumes(slurm, tmp_path, launcher, end):
    program = PROGRAMS / "slurm_job.py"
    command = [SCRIPTS / "slurm.sh", program]
    if launcher == "pmix":
        command = [f"--wrap=srun --mpi=pmix python {program}"]
    tasks = 2 if (launcher, end) == ("script", "TIMEOUT") else 1
    command = ["--nodes=2", f"--ntasks-per-node={tasks}", *command]
    job = slurm.submit(tmp_path, *command)
    job.wait_for("training\n")
    if end == "CANCELLED":
        slurm.run("scancel", job.id)
    else:  # The limit is set only now, however long the start has taken.
        slurm.run("scontrol", "update", f"JobId={job.id}", "EndTime=now+2")
    job.ends(end)
    assert list(tmp_path.glob("saved/*/manifest.json")), job.text
    assert slurm.submit(tmp_path, *command).ends().text.count("resumed on 2 nodes") == 2 * tasks


RESOURCES = """
import json, os
names = ["OMP_NUM_THREADS", "OMPI_MCA_pml", "OMPI_MCA_btl"]
names += ["SLURM_CPUS_ON_NODE", "CUDA_VISIBLE_DEVICES"]
found = {"cores": len(os.sched_getaffinity(0))} | {name: os.environ.get(name) for name in names}
os.write(1, f"has {json.dumps(found)}\\n".encode())
"""


def resources(slurm, folder, *command, environ=None):
    """Submit a job that ends with the program above; its ``found`` has what each rank was given."""
    (folder / "resources.py").write_text(RESOURCES)
    job = slurm.submit(folder, *command, "resources.py", environ=environ)
    wait_until(job.has_ended, lambda: job.text)
    job.found = [json.loads(line) for line in re.findall(r"has (\{.*\})", job.text)]
    return job


ARGUMENTS = {"slurm.sh": [], "slurm_torchrun.sh": [], "slurm_run.sh": ["--", "python"]}


@pytest.mark.parametrize("script", ARGUMENTS)
def test_each_script_gives_its_ranks_the_cores_of_the_job(slurm, tmp_path, script):
    options = "--ntasks-per-node=1", "--cpus-per-task=8"
    job = resources(slurm, tmp_path, *options, SCRIPTS / script, *ARGUMENTS[script])
    assert len(job.found) == 2, job.text
    assert "has one core" not in job.text
    for rank in job.found:
        assert rank["cores"] >= min(8, len(os.sched_getaffinity(0)))
        assert rank["SLURM_CPUS_ON_NODE"] == "8"
        assert rank["OMPI_MCA_pml"] == slurm.environ.get("OMPI_MCA_pml")


@pytest.mark.parametrize("script", ARGUMENTS)
def test_each_script_takes_the_usual_options_for_cores_and_memory(slurm, script):
    for memory in "--mem=32G", "--mem=0", "--mem-per-cpu=1G", "--mem-per-gpu=16G":
        for cores in "--cpus-per-task=4", "--cpus-per-gpu=4":
            slurm.run("sbatch", "--test-only", "--gpus-per-node=2", memory, cores, SCRIPTS / script)


@pytest.mark.parametrize(
    "options",
    [
        "--gpus-per-node=2 --cpus-per-task=1",
        "--gpus-per-task=1 --cpus-per-gpu=4 --mem-per-gpu=1G",
        "--gpus=4 --gpu-bind=single:1 --cpus-per-task=4 --mem=8G",
    ],
)
def test_each_rank_sees_all_gpus_of_its_machine(slurm, tmp_path, options):
    job = resources(slurm, tmp_path, *options.split(), SCRIPTS / "slurm.sh")
    assert [rank["CUDA_VISIBLE_DEVICES"] for rank in job.found] == ["0,1"] * 4, job.text
    assert ("has one core" in job.text) == options.endswith("task=1")


def test_tasks_per_gpu_work_without_the_scripts_own_options(slurm, tmp_path):
    (tmp_path / "resources.py").write_text(RESOURCES)
    command = f"--wrap=exec bash {SCRIPTS / 'slurm.sh'} resources.py"
    job = slurm.submit(tmp_path, "--nodes=2", "--gpus=4", "--ntasks-per-gpu=1", command).ends()
    assert job.text.count('"CUDA_VISIBLE_DEVICES": "0,1"') == 4, job.text


def test_the_task_of_torchrun_sees_all_gpus_despite_a_binding(slurm, tmp_path):
    options = "--gpus-per-node=2", "--gpu-bind=single:1"
    job = resources(slurm, tmp_path, *options, SCRIPTS / "slurm_torchrun.sh")
    assert [rank["CUDA_VISIBLE_DEVICES"] for rank in job.found] == ["0,1"] * 2, job.text


def test_the_cluster_enforces_cores_and_memory(slurm, tmp_path):
    assert slurm.submit(tmp_path, "--wrap=env -u OMP_NUM_THREADS nproc").ends().text == "1\n"
    program = "import time; held = b'1' * (200 << 20); time.sleep(600)"
    options = ["--nodes=1", "--ntasks-per-node=1", "--cpus-per-task=1", "--mem=100M"]
    slurm.submit(tmp_path, *options, SCRIPTS / "slurm.sh", "-c", program).wait_for("memory limit")


def test_the_users_settings_stay(slurm, tmp_path):
    mine = {"OMP_NUM_THREADS": "3", "OMPI_MCA_pml": "ucx", "OMPI_MCA_btl": "self"}
    job = resources(slurm, tmp_path, *TWO_TASKS, SCRIPTS / "slurm.sh", environ=mine)
    assert [{name: rank[name] for name in mine} for rank in job.found] == [mine, mine], job.text


def test_keras(slurm, tmp_path):
    command = [SCRIPTS / "slurm.sh", EXAMPLES / "keras_digits.py", "--epochs=3"]
    job = slurm.submit(tmp_path, *TWO_TASKS, *command).ends()
    assert "2 nodes" in job.text


def test_torchrun(slurm, tmp_path):
    job = slurm.submit(tmp_path, SCRIPTS / "slurm_torchrun.sh", EXAMPLES / "torch_ddp.py").ends()
    assert "2 nodes" in job.text
    assert float(re.findall(r"accuracy (\S+)", job.text)[0]) > 0.9


def test_run_works_with_a_shared_home_and_refuses_a_shared_output_folder(slurm, tmp_path):
    def submit(output):
        program = f"sh -c 'exec python {TRAINERS} transformers --output={output}'"
        command = f"--wrap=srun gossip_hvd run --meet slurm0:29400 -- {program}"
        home = {"XDG_CONFIG_HOME": f"{tmp_path}"}
        return slurm.submit(tmp_path, *TWO_TASKS, "--nodelist=slurm[0-1]", command, environ=home)

    refused = submit("out").ends("FAILED")
    assert "save into the same folder" in refused.text
    assert "learned" not in refused.text
    job = submit("out/$SLURM_NODEID").ends()
    assert job.text.count("learned 3.0") == 2, job.text


def test_lightning_starts_the_ranks_of_each_machine(slurm, tmp_path):
    program = ["python", TRAINERS, "lightning", "--devices=2"]
    job = slurm.submit(tmp_path, SCRIPTS / "slurm_run.sh", "--", *program)
    assert job.ends().text.count("learned 3.0") == 4, job.text


@pytest.mark.parametrize("library", ["transformers", "lightning"])
def test_a_requeued_run_resumes(slurm, tmp_path, library):
    program = f"exec python {TRAINERS} {library} --until-requeued --output out/$SLURM_NODEID"
    job = slurm.submit(
        tmp_path, SCRIPTS / "slurm_run.sh", "--same-batch", "--", "sh", "-c", program
    )
    job.wait_for("waits for the signal", 2)
    if library == "lightning":  # It saves and requeues itself.
        slurm.run("scancel", "--signal=USR1", job.id)
    else:
        slurm.run("scontrol", "requeue", job.id)
    first_steps = re.findall(r"learned 3.0 from step (\d+)", job.ends().text)
    assert len(first_steps) == 2, job.text
    assert int(first_steps[0]) == int(first_steps[1]) >= 5, job.text


MEETS = """
import os, pathlib, socket, sys, time
from gossip_hvd.job.agreement import gather_values
from gossip_hvd.tools.bare_job import bare_job
while socket.gethostname() in sys.argv[2:] and not pathlib.Path("go").exists():
    time.sleep(0.1)
with bare_job() as (world, _):
    print("met " + " ".join(sorted(gather_values(world, sys.argv[1], "test"))), flush=True)
"""
"""Its arguments are the experiment's name, and the host whose task starts late."""

SWEEPS = {
    "array": [
        "--array=0-1",
        "--wrap=srun python meets.py $SLURM_ARRAY_TASK_ID slurm$SLURM_ARRAY_TASK_ID",
    ],
    "steps": ["--wrap=for i in 0 1; do srun --overlap python meets.py $i slurm$i & done; wait"],
}


@pytest.mark.parametrize("sweep", SWEEPS)
def test_the_experiments_of_a_sweep_stay_apart(slurm, tmp_path, sweep):
    (tmp_path / "meets.py").write_text(MEETS)
    options = [*TWO_TASKS, "--nodelist=slurm[0-1]", "--output=slurm-%A.out", *SWEEPS[sweep]]
    job = slurm.submit(tmp_path, *options, environ=MEETING)
    job.wait_for("waiting for another job to end")
    (tmp_path / "go").touch()
    assert sorted(re.findall(r"met (\d \d)", job.ends().text)) == ["0 0", "0 0", "1 1", "1 1"]


def test_two_allocations_meet(slurm, tmp_path):
    (tmp_path / "meets.py").write_text(MEETS)
    environ = MEETING | {"GOSSIP_HVD_MACHINES": "3"}
    first = [*TWO_TASKS, "--nodelist=slurm[0-1]", "--wrap=srun python meets.py a"]
    second = ["--nodelist=slurm2", "--wrap=python meets.py b"]
    jobs = [slurm.submit(tmp_path, *one, environ=environ) for one in (first, second)]
    for job in jobs:
        assert "met a a b" in job.ends().text
        assert "train one model together" in job.text
